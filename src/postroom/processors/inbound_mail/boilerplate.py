"""Recognizes the boilerplate that phones, mail servers and virus scanners add to a mail, in many languages."""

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
    r"(?:sent (?:\w+ )?(?:from|via|with|by|using)|from my|via mobile|gesendet (?:von|mit|über)"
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
    r"|yahoo mail: search, organize, conquer|.{1,80}(?:reacted via|a réagi via|reaccionó mediante) gmail"
    r"|.{1,80} hat über gmail reagiert|sent from mailspring\W+the best free email app for work",
    re.IGNORECASE,
)
_APOLOGY = re.compile(r"[.,;-][\w ]{0,40}\b(?:typo\w*|brevity|tippfehler|kürze|brièveté)\b[\w ]{0,15}\W*$", re.I)
LINK = re.compile(r"[<(\[]*https?://[^\s>)\]]*[>)\]]*")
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
    line = re.sub(r"[][()<>\s]+", " ", _APOLOGY.sub("", LINK.sub(" ", line))).strip(" -–—_*.|~")
    if _GET_OUTLOOK.fullmatch(line):
        return True
    if not (_SENT_FROM.match(line) or _SENT_AT_END.fullmatch(line)):
        return bool(_SENT_FROM_CASELESS_SCRIPTS.fullmatch(line) and _DEVICE.search(line))
    words = [word for word in _WORD.findall(line)[1:] if word.lower() not in _FILLER_WORDS]
    named = all(word != word.lower() or _DEVICE.fullmatch(word) or any(map(str.isdigit, word)) for word in words)
    return named and len(words) < 12 and _DEVICE.search(line) is not None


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
_DISCLAIMER = re.compile(f"(?=.*(?:{_THIS_MAIL}))(?=.*(?:{_CONFIDENTIAL}))(?=.*(?:{_RECIPIENT}))", re.IGNORECASE)
_SCANNER_OR_PRINT_NOTICE = re.compile(
    rf"(?=.*\bvir).*?(?:{_THIS_MAIL}).{{0,80}}\b(?:scanned (?:for|by)|avast|avg)\b"
    r"|.{0,20}vir.{0,60}\.(?:avast|avg)\.com|.*environment before printing(?: this \S+)?\W*$",
    re.IGNORECASE,
)
_PERSONAL_WORDING = re.compile(r"\b(?:I|[Mm]y|[Ii]ch|[Mm]ein\w*|[Jj]e|[Mm]on|[Mm]a) |\?(?!\S)")
_FROM_OUTSIDE = re.compile(
    rf"(?:{_THIS_MAIL})\b.{{0,80}}\b(?:outside|extern|außerhalb|extérieur|fuera|fora|estern|buiten)"
    r"|\bexternal (?:e-?mail|message|sender)\b",
    re.IGNORECASE,
)
_CAUTION = re.compile(r"\W*(?:CAUTION|WARN|ATTEN|ACHTUNG)|(?i:(?=.*\b[ck]li[ckq]).*\b(?:links|liens|enlaces))")


def is_disclaimer(paragraph: str) -> bool:
    """Returns whether the paragraph is a confidentiality disclaimer, a virus scanner's notice, or a request not to
    print the mail."""
    found = (len(paragraph) > 120 and _DISCLAIMER.match(paragraph)) or _SCANNER_OR_PRINT_NOTICE.match(paragraph)
    return bool(found) and not _PERSONAL_WORDING.search(paragraph)


def is_external_sender_warning(paragraph: str) -> bool:
    """Returns whether the paragraph is the warning that a company's mail server puts above mail from outside."""
    if "often get email from " in paragraph[:80] and "@" in paragraph:  # Microsoft 365
        return True
    found = _FROM_OUTSIDE.search(paragraph[:200]) and _CAUTION.match(paragraph)
    return bool(found) and not _PERSONAL_WORDING.search(paragraph)
