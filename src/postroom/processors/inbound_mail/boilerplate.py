"""Recognizes the wording of what phones, mail servers, mailing lists and virus scanners add to a mail.

People use these words too, so ``additions`` also checks the position of a text before it removes it."""

import re

from .phrases import MESSAGE

_DEVICE = re.compile(
    r"(?<![a-z])(?:iphon\w*|ipad\w*|ipod|mac|macbook|android\w*|outlook|samsung\w*|galaxy|yahoo|huawei|honor|xiaomi|redmi"
    r"|pixel|blackberry|windows|proton ?mail|gmx|web\.de|t-online|telekom|k-9|spark|boxer|thunderbird|fairphone|nokia"
    r"|edison|lumia|motorola|moto|xperia|sony|htc|oneplus|oppo|alcatel|wiko|airmail|sparrow|mailspring|mailbox|typeapp|bluemail"
    r"|aqua ?mail|fastmail|tutanota|tuta|zoho|mail\.ru|яндекс\w*|почты|mobil\w*|handy|smartphone|phone|cell"
    r"|tel[eé]fon\w*|téléphone|móvil|celular|cellulare|telemóvel|appareil|tablet|device|телефон\w*|смартфон\w*)(?![a-z])"
    r"|手机|手機|华为|華為|小米",
    re.IGNORECASE,
)
_SENT_FROM = re.compile(
    r"(?:sent (?:\w+ )?(?:from|via|with|by|using)|via mobile|gesendet (?:von|mit|über)"
    r"|envoyée? (?:\w+ )*(?:de|depuis|avec|par|via)|enviad[oa] (?:desde|de|do|da|a partir|con|com|por|pelo)"
    r"|inviato (?:da|dal|dalla|con|tramite)|ver(?:zonden|stuurd) (?:vanaf|vanuit|met|via)|sendt (?:fra|med|via)"
    r"|skickat (?:från|med|via)|lähetetty|wysłan[eo] (?:z|ze|przez)|odesláno (?:z|ze)|odoslané (?:z|zo)"
    r"|enviat (?:des|amb)|poslano (?:s|z|sa)|изпратено от|отправлено (?:с|со|из|через)|надіслано (?:з|із)"
    r"|trimis (?:de pe|din|cu)|στάλθηκε (?:από|με)|dikirim dari)\b",
    re.IGNORECASE,
)
_SENT_AT_END = re.compile(
    r"(?:von|mit|diese nachricht wurde) .*\bgesendet|.*(?:d[ae]n gönderildi|r[óő]l küldve)|küldve az .*r[óő]l",
    re.IGNORECASE,
)
_SENT_FROM_CASELESS_SCRIPTS = re.compile(
    r"(?:[發发来來]自|[从從使]用?(?=.*送))(?:我的)?[ -~华華为為小米手机機]+(?:傳送|发送)?"
    r"|[ -~]+から送信|나의 [ -~]+에서 보냄"
    r"|(?:(?:được |đã )?gửi từ|ส่งจาก|נשלח מה?|أ\u064f?رسلت? من(?: الـ)?)[ -~]+(?:của tôi|ของฉัน|שלי)?",
    re.IGNORECASE,
)
"""Matches "Sent from …" in scripts that have no capital letters, such as Chinese and Arabic."""

_GET_OUTLOOK = re.compile(
    r"(?:get|holen sie sich|laden sie|télécharge[zr]|obt\w+|scarica|ottieni"
    r"|hämta|skaffa|hent|hanki|download|pobierz|получите|скачать)"
    r" (?:outlook|bluemail) \w{1,10} (?:ios|android|mac|windows)"
    r"|outlook \w{1,10} (?:ios|android|mac|windows) (?:beziehen|herunterladen|downloaden)"
    r"|yahoo mail: search, organize, conquer|(?-i:[^\sa-z]\S* ){1,5}"
    r"(?:(?:reacted via|a réagi via|reaccionó mediante) gmail|hat über gmail reagiert)"
    r"|sent from mailspring\W+the best free email app for work",
    re.IGNORECASE,
)
_APOLOGY = re.compile(
    r"[.,;-] *(?:(?:so|please|bitte|veuillez|merci de) )*(?:excuse|pardon|forgive|sorry|apolog|entschuldig)\w* "
    r"(?:\w{1,4} ){0,3}(?:(?:typo\w*|brevity|tippfehler|kürze|brièveté)(?: \w{2,3}){0,2} ?){1,2}\W*$",
    re.IGNORECASE,
)
_LINK = re.compile(r"[<(\[]*https?://[^\s>)\]]*[>)\]]*")
_FURTHER_CLAUSE = re.compile(
    r"(?!.*(?:network|réseau|netz)).*(?:\?|(?:[.,:;!]| (?:-|to|on|in|for(?! iOS)|and|an|à)) \w)"
)
"""Matches what a person adds after the name of a device, as in "Sent from my phone on Monday"."""

_WORD = re.compile(r"[\w'’&.®-]+")
_FILLERS = (
    "a an and app au aus avec by client computer con cu da dal dalla dari das de dem depuis der desde die diese din "
    "dispositivo dla do du e-mail een einem el em email en enhet fil for fra free from från för für gerät gesendet "
    "gönderildi handheld het il in küldve la laptop le les ma mail med mein meinem meiner messagerie messaging met "
    "meu mi mia mijn min minha minun mio mit mitt mobilgerät mojego mon my mého na nachricht network netz no o of "
    "oficina on op par para partir pc pe pelo per por pour pro przez på réseau sans saya secure service su sur "
    "telefonu terminal text texte the til to toestel tramite un une urządzenia using vanaf vanuit via vom von voor "
    "w wireless wirelessly with wurde z zařízení ze zo à über από για με μου το в для з из del des amb s mojeg "
    "mojega mog от моя мобильной мого моего моей на с со устройства через із"
)
_FILLER_WORDS = frozenset(_FILLERS.split())


def is_client_signature(line: str) -> bool:
    """Returns whether the line is the default signature of a phone or a mail client, such as "Sent from my iPhone".

    People also write "Sent from my phone it never arrives". So the rest of the line may contain only filler words and
    product names, which are recognized by their capitals or digits."""
    if not 5 < len(line) < 300:
        return False
    line = re.sub(r"[][()<>\s]+", " ", _APOLOGY.sub("", _LINK.sub(" ", line))).strip(" -–—_*.|~")
    if _GET_OUTLOOK.fullmatch(line):
        return True
    if not (_SENT_FROM.match(line) or _SENT_AT_END.fullmatch(line)):
        return bool(_SENT_FROM_CASELESS_SCRIPTS.fullmatch(line) and _DEVICE.search(line))
    if line.isupper() or _FURTHER_CLAUSE.match(_DEVICE.split(line)[-1]):
        return False
    words = [word for word in _WORD.findall(line)[1:] if word.lower() not in _FILLER_WORDS]
    named = all(word != word.lower() or _DEVICE.fullmatch(word) or any(map(str.isdigit, word)) for word in words)
    return named and len(words) < 12 and _DEVICE.search(line) is not None


def is_client_link(line: str, signature: str) -> bool:
    """Returns whether the line is the link of the client signature above it. Such a link is in angle brackets, or
    names the same product."""
    products = (name.lower() for name in _DEVICE.findall(signature))
    return bool(_LINK.fullmatch(line)) and (line[0] == "<" or any(name in line.replace("-", "") for name in products))


_CONFIDENTIAL = (
    "confiden[tcz]i|privileged|vertraulich|riservat|vertrouwelijk|fortrolig"
    "|konfidentiell|luottamuksel|poufn|důvěrn|bizalmas|конф[иі]денц|gizli|機密|保密"
)
_RECIPIENT = (
    "recipient|addressee|empfänger|adressat|destinat[aá]i?r|geadresseerde|ontvanger|modtager"
    "|mottagar|mottaker|vastaanottaj|adresat|odbiorc|příjemc|címzett|получател|адресат|одержувач|alıcı|收件人|受信者"
)
_THIS_MAIL = (
    r"\b(?:this|diese[rs]?|cet?|cette|est[ea]|quest[oa]|presente|deze|dit|denne|dette|detta|tämä|t[ao]|tento|tato"
    r"|это|данное|настоящее|цей|bu|ez az) (?:\w+ )?"
    rf"(?:e-?mail|com+unica[tz]ione?|{MESSAGE})"
    r"|[本此]邮件|本メール|このメール"
)
_LEGAL_TERMS = re.compile(
    f"(?=[^.]{{0,55}}(?:{_THIS_MAIL}|{_CONFIDENTIAL}))(?=.*(?:{_THIS_MAIL}))(?=.*(?:{_CONFIDENTIAL}))(?=.*(?:{_RECIPIENT}))",
    re.IGNORECASE,
)
_UNKNOWN_READER = re.compile(
    r"\b(?:if (?:you|the reader)|(?:wenn|falls|sollten) sie|si|se|qualora|caso|indien|als u|hvis|om du|jos|jeśli"
    r"|jeżeli|pokud|amennyiben|если|якщо)\b[^.,]{0,80}?"
    rf"\b(?:(?:not|nicht|pas|non?|não|niet|ikke|inte|et ole|nie|nejste|nem|не) [^.,]{{0,40}}(?:{_RECIPIENT})"
    r"|in error|by mistake|irrtümlich|p[aeo]r (?:err|engano)|per abuis|по ошибке)"
    r"|\bintended (?:solely|only|exclusively) for the (?:use|named|addressee|individual|person)"
    r"|alıcısı değilseniz|[如若].{0,4}(?:不是|非).{0,12}收件人|誤って.{0,20}場合",
    re.IGNORECASE,
)
"""Matches "If you are not the intended recipient". A person who replies knows who the reader is."""

_HEADING = re.compile(
    r"\W*(?:(?:legal |e-?mail )?disclaimer|confidentiality(?: notice| note| statement)?|legal notice"
    r"|vertraulichkeitshinweis|haftungsausschluss|avis de confidentialité|aviso (?:legal|de confidencialidade?))"
    r"[ *_-]*(?::|$)\W*",
    re.IGNORECASE,
)
_PERSONAL_WORDING = re.compile(r"\b(?:I|[Mm]y|[Ii]ch|[Mm]ein\w*|[Jj]e|[Mm]on|[Mm]a|P\.?S\W?) |\?(?!\S)")
_SCANNED = rf"(?:{_THIS_MAIL}) (?:has been|was) (?:scanned|checked) for (?:all )?viruses"
_FIXED_NOTICE = re.compile(
    rf"\W*(?:{_SCANNED}(?: and malware| and dangerous content)?"
    r"(?: by(?: the)?(?-i: [A-Z][\w.]*\w){1,4}(?: antivirus software| service)?)?(?:, and is believed to be clean)?"
    rf"|(?:(?:{_THIS_MAIL})[^.,]{{0,80}}\b(?:avast|avg)\b[^.,]{{0,60}}|(?:\w+ ){{0,2}}vir[\w-]+)\. ?"
    r"(?:https?://)?www\.(?:avast|avg)\.com\S*(?: [<(]http\S+)?"
    r"|(?:P )?(?:please )?(?:consider|think (?:of|about)) the environment before printing"
    r"(?: this (?:e-?mail|message))?)[ .!*_]*",
    re.IGNORECASE,
)
_LIST_FOOTER = re.compile(
    r"(?:\S+ mailing[ -]?list|(?:liste de diffusion|lista de (?:correo|discussão)) \S+)(?: -- \S+@\S+)?\n"
    r"(?:\S+@\S+\n)?(?:\S+/listinfo/|To unsubscribe )"
    r"|You received this message because you are subscribed to |Groups\.io Links:",
    re.IGNORECASE,
)
_ADVICE = (
    r"(?:please )?(?:do not|don['’]t|never) (?:\w+, )?(?:click|open)|(?:please )?(?:use|exercise) caution"
    r"|(?:klicken|öffnen) sie|ne cliquez|n['’]ouvrez|no (?:haga clic|abra)|não (?:clique|abra)|non (?:clicc|aprire)"
    r"|klik niet"
)
_WARNING = re.compile(
    r"\W*(?:caution|warning|external(?: e-?mail)?|attention|achtung|warnung|vorsicht|atención|precaución|atenção"
    r"|attenzione|let op) ?[]:!*-]\W*"
    rf"(?:(?:{_THIS_MAIL})(?: \w+){{0,3}} (?:(?:is|came|comes|coming|sent|received) (?:from|by)|origin|stammt"
    r"|(?:kommt|kam|wurde|ist) von|(?:pro)?vien|proced|provém|veio|(?:envoyé|enviad[oa]|inviat[oa]) (?:d|p[ao]r )"
    r"|(?:afkomstig|komt|verzonden) van)"
    rf"[^.,]{{0,30}}\b(?:outside|extern|außerhalb|extérieur|fuera|fora|estern|buiten)[^.,]{{0,40}}"
    rf"|external (?:e-?mail|message|sender))[.!] +(?:{_ADVICE})[^.]*[.!][]* ]*"
    r"|\W*(?:you|some people who received this message) don['’]t often get email from \S+@\S+"
    r" learn why this is important(?: at)? ?(?:[<(]?http\S+)?\W*",  # Microsoft 365
    re.IGNORECASE,
)
_OPENING = re.compile(rf"(?=[A-Z])(?i:{_THIS_MAIL}|the information|the contents?)|[A-Z ]{{6,30}}:")
_CONTINUATION = re.compile(rf"{_UNKNOWN_READER.pattern}|{_ADVICE}|(?:https?://)?www\.(?:avast|avg)\.com", re.I)


def continues_block(above: str, line: str) -> bool:
    """Returns whether ``line`` belongs to the same block as the line above it: it continues a wrapped sentence, or
    begins the second half of a disclaimer, a warning or a scanner's notice."""
    # Mail clients wrap at 70 to 80 columns, so a much shorter or longer line was not wrapped.
    is_wrapped = 55 < len(above) <= 100 and above[-1] not in ".!?:]" and not _OPENING.match(line[:100])
    return is_wrapped or _CONTINUATION.match(line[:200]) is not None


def is_disclaimer_heading(text: str) -> bool:
    """Returns whether the text is nothing but a heading such as "Confidentiality Notice"."""
    return len(text) < 100 and _HEADING.fullmatch(text) is not None


def has_disclaimer_heading(text: str) -> bool:
    """Returns whether the text begins with a heading such as "Confidentiality Notice:"."""
    return _HEADING.match(text[:100]) is not None


def is_disclaimer(text: str, above: str) -> bool:
    """Returns whether the text is worded as a confidentiality disclaimer. It must address an unknown reader, unless
    the block ``above`` it is its heading."""
    if not 120 < len(text) < 4000 or not _LEGAL_TERMS.match(text) or _PERSONAL_WORDING.search(text):
        return False
    return is_disclaimer_heading(above) or _UNKNOWN_READER.search(text) is not None


def is_notice(text: str, above: str) -> bool:
    """Returns whether the whole text is a virus scanner's fixed phrase, or the request not to print the mail. If the
    block ``above`` it is a disclaimer, the scanner's phrase may be followed by advertising."""
    if len(text) < 500 and _FIXED_NOTICE.fullmatch(text):
        return True
    is_scanned = re.match(f"{_SCANNED} and malware", text[:100], re.IGNORECASE) is not None
    return is_scanned and is_disclaimer(above, "") and not _PERSONAL_WORDING.search(text)


def is_list_footer(lines: list[str]) -> bool:
    """Returns whether the lines begin as the footer of Mailman, Google Groups or Groups.io, and end with an address
    or a link."""
    return bool(_LIST_FOOTER.match("\n".join(lines)[:500]) and re.search("@|://", lines[-1]))


def is_external_sender_warning(text: str) -> bool:
    """Returns whether the whole text is a mail server's warning about mail from outside: a banner word such as
    "CAUTION:", the mail's origin, and one sentence of advice."""
    return len(text) < 500 and _WARNING.fullmatch(text) is not None and not _PERSONAL_WORDING.search(text)
