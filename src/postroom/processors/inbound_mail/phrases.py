"""The phrases, in many languages, by which replies, forwards and earlier mails are recognized. People use these words
too, so no phrase is sufficient evidence alone."""

import re
from enum import Enum, auto


class HeaderLabel(Enum):
    """The meaning of the label in a line of a header block, such as "Sent: Monday"."""

    FROM = auto()
    TO = auto()
    DATE = auto()
    SENT = auto()  # like DATE, but stronger evidence, because forms do not use it
    SUBJECT = auto()
    OTHER = auto()


_LABELS = {
    HeaderLabel.FROM: (
        "from|von|de|de la|da|van|från|fra|lähettäjä|od|nadawca|odesílatel|odosielateľ|feladó|expeditor|от|от кого"
        "|отправитель|від|від кого|από|kimden|gönderen|מאת|من|差出人|送信者|发件人|發件人|寄件者|寄件人|보낸 사람"
        "|보낸사람|จาก|từ|người gửi|dari|pengirim|expéditeur|remitente|remetente|mittente|afzender|avsändare"
        "|afsender|avsender|desde|pošiljatelj|saatja|no|nuo|frá|daripada|प्रेषक|از|فرستنده"
    ),
    HeaderLabel.TO: (
        "to|an|à|a|para|naar|aan|till|til|vastaanottaja|do|adresat|komu|pre|címzett|către|кому|получатель|προς|kime"
        "|alıcı|אל|إلى|宛先|收件人|收件者|받는 사람|받는사람|ถึง|đến|tới|kepada|pour|destinataire|destinatario"
        "|destinatário|za|prima|до|per a|kam|প্রতি|प्रति|به|گیرنده"
    ),
    HeaderLabel.DATE: (
        "date|datum|data|fecha|dato|päiväys|päivämäärä|dátum|dată|дата|ημερομηνία|tarih|תאריך|التاريخ|日付|日時"
        "|日期|날짜|วันที่|ngày|tanggal|message du"
    ),
    HeaderLabel.SENT: (
        "sent|gesendet|gesendet am|envoyé|envoyé le|enviado|enviado el|enviada|enviada em|enviado em|inviato"
        "|inviato il|verzonden|skickat|sendt|lähetetty|wysłano|wysłane|odesláno|odoslané|elküldve|küldve|trimis"
        "|отправлено|надіслано|відправлено|στάλθηκε|gönderildi|gönderilme tarihi|gönderilmiş|נשלח"
        "|תאריך שליחה|تم الإرسال|أرسلت"
        "|送信日時|发送时间|發送時間|傳送時間|寄件日期|发送日期|보낸 날짜|보낸날짜|ส่ง|ส่งเมื่อ|đã gửi|dikirim|poslano"
        "|poslato|изпратено|enviat el|saadetud|nosūtīts|išsiųsta|dihantar|भेजा गया|ارسال شده|تاریخ ارسال"
    ),
    HeaderLabel.SUBJECT: (
        "subject|betreff|objet|sujet|asunto|assunto|oggetto|onderwerp|ämne|emne|aihe|temat|předmět|predmet|tárgy"
        "|subiect|тема|θέμα|konu|נושא|الموضوع|件名|主题|主題|主旨|제목|เรื่อง|chủ đề|subjek|perihal|naslov"
        "|относно|assumpte|teema|tēma|efni|विषय|موضوع"
    ),
    HeaderLabel.OTHER: (
        "cc|bcc|reply-to|kopie|copie à|copia|kopia|kopi|копия|копія|κοιν|bilgi|עותק|抄送|副本|참조|répondre à"
        "|antwort an|risposta|rispondi a|responder a|attachments|anlagen|importance|priority|wichtigkeit|sensitivity"
    ),
}
LABELS = {word: label for label, words in _LABELS.items() for word in words.split("|")}

LABEL = re.compile(r"[\s*_]*([^\W\d_][^\n:：<>@*]{0,30}?)[\s*]*[:：][\s*]*(.*)")
"""Matches a labeled line, such as "From: Ada" or "*Betreff :* Hallo"."""

NEXT_LABEL = re.compile(
    rf"\s(?=(?:{'|'.join(word for word in LABELS if len(word) > 3 and word.isalpha())})\s?:\s)", re.IGNORECASE
)
"""Matches the space before the second label in "From: Ada Date: Monday". Some clients write several on one line."""

WROTE = re.compile(
    r"\b(?:wrote|writes|sent(?=:)|schrieb|schrieben sie|hat am \d.{5,40} geschrieben|(?:by|von) [\w.+-]+@[\w.-]+(?=:)"
    r"|schreibt|schreef|geschreven|skrev|skrifaði|kirjoitti|escribi[óou]"
    r"|escriure|escreveu|écrit|scritto|napisał(?:\(a\)|a)?|pisze|napsala?|napísala?|napisa[ol]a?|írta|scris"
    r"|написа(?:ла?|в)?|пишет?|έγραψε|yazdı|rašė|rakstīja|kirjutas|menulis)\b"
    r"|כתב|كتب|كتابة|نوشت|लिखा|写道|寫道|作成|のメール|작성|쓴 글|viết|เขียน",
    re.IGNORECASE,
)

MESSAGE = (
    "message|nachricht|mensaje|mensagem|messaggio|bericht|meddel|besked|melding|viesti|wiadomo|zpráv|správ|üzenet"
    "|mesaj|сообщени|письмо|повідомлення|лист|ileti|μήνυμα|הודעה|رسالة|邮件|郵件|メッセージ|메시지|메일|thư"
    "|tin nhắn|ข้อความ|pesan|brev|mail|courrie[lr]|correo|appointment|termin|besprechung"
)
_ORIGINAL = re.compile(
    "origin|urspr|initial|oprindelig|opprinnelig|oorspronkelijk|alkuperäi"
    "|oryginaln|původní|pôvodn|eredeti|исходн|вихідн|ориг[иі]нал|ori?jinal|özgün|αρχικό|מקורית"
    "|أصلية|原|元の|원본|gốc|ต้นฉบับ|asli|reply|antwort|réponse",
    re.IGNORECASE,
)
_FORWARDED = re.compile(
    "forwarded|weitergeleitet|transféré|réexpédié|reenviad[oa]|encaminhada|inoltrato|doorgestuurd|vidarebefordrat"
    "|videresend|välitetty|edelleenlähetetty|przekaz|p[řr]eposlan|továbbított|redirecționat"
    "|пересылаемо|переадресован|переслан|iletilen|yönlendirilen|προωθημένο|הועברה|معاد توجيه|المحولة"
    "|转发|轉寄|轉發|転送|전달|chuyển tiếp|ส่งต่อ|diteruskan",
    re.IGNORECASE,
)

_OTHER_MARKERS = re.compile(
    r"Original Message processed by david(?:®|\W*$)|Message du \d\d/\d\d/[\d :àh]+$"
    r"|[-#=]{2,} ?(?:Please \w+ your r|R)eply above(?: this line)? ?(?:[-#=.]|$)"
)

_REPLY_PREFIXES = (
    "re|aw|antw?|antwort|sv|svar|odp|odg|ynt|rif|r|res|atb|ats|vast|bls|vá|απ|σχετ|отв|ответ|відп|ha|на|השב|رد|پاسخ"
    "|回复|答复|回覆|返信|회신|답장|ตอบกลับ|lời"
)
_SUBJECT_TAGS = re.compile(r"\[[^\]]{0,80}\]|\*+[\w ]{1,20}\*+|\b(?:ext|extern|external|urgent|was):", re.IGNORECASE)
_SUBJECT_PREFIX = re.compile(r"([^\s\d:：(^]{1,15})[(^]?\d*\)?\s?[:：]")

GREETING = re.compile(
    r"(?:hi|hello|hey|dear|good (?:morning|afternoon|evening|day)|hallo|guten (?:tag|morgen|abend)|lieber?|moin"
    r"|sehr geehrter?|bonjour|bonsoir|salut|ch[eè]re?|hola|buen[oa]s|estimad[oa]|ol[áa]|bo[am]|car[oa]|ciao"
    r"|buongiorno|gentile|beste|hej|hei|kære|terve|cześć|dzień dobry|witam|dobrý den|ahoj|szia|kedves|здравствуйте"
    r"|привет|добрый день|γεια|merhaba|selam|sayın)(?:[ ,]+[\w.-]+){0,4}[,.!]*",
    re.IGNORECASE,
)

_SEE_WORDS = r"\b(?:(?<!\bto )see?\b|siehe|voir|ver\b|vedi|zie\b)"
_ANSWER_WORDS = (
    r"\b(?:see my\b|answer|repl[yi]|comm?ent|r[eéi]s?p[ou]|r[ée]pon|notes|remarks|feedback|correction|filled|added"
    r"|(?:[bg]e)?ant?wo+r|komment|anmerk|opmerk|svar|odpo[vw]|vastau|ответ|cevap)"
)
_BELOW_WORDS = (
    r"\b(?:below|in-?line|in (?:red|blue|green|yellow|bold|caps|rot|blau|rosso|het rood)|unten|ci-dessous"
    r"|en (?:rouge|bleu|rojo|azul)|abajo|abaixo|em vermelho|sotto|hieronder|nedan|nedenfor|poniżej|níže|ниже|aşağıda"
    r"|(?:in|under|between|follow) (?:the|your) (?:text|e?-?mail|message|questions?|lines?)|marked (?:with|in|by)"
    r"|darunter|dazwischen|zwischen den zeilen|dans (?:votre|ton|le) (?:message|courriel|mail|texte)|в тексте"
    r"|en (?:su|tu) (?:correo|mensaje)|in (?:der|deiner|ihrer) (?:e-?)?mail"
    r"|(?:im|i|in de|en el|no|nel|w) te(?:xt|kst|st|kście)(?:o|en)?)\b"
)
ANSWERS_BELOW = re.compile(
    rf"{_ANSWER_WORDS}.{{0,50}}{_BELOW_WORDS}|{_BELOW_WORDS}[\w ]{{1,20}}{_ANSWER_WORDS}"
    r"|^\W*in-?line(?: below| please)?(?: ?[^\w\s-]| -|$)"
    rf"|{_SEE_WORDS} (?:{_BELOW_WORDS},? )?(?=[ie][nm]){_BELOW_WORDS}"
    r"|回复如下|[红紅蓝藍赤青]字|インライン|文中に|下に(?:回答|返信|コメント)|아래에 답",
    re.IGNORECASE,
)
"""Matches phrases such as "my answers are below" or "see in red", which announce answers inside the earlier mail."""

POINTS_BELOW = re.compile(
    rf"{ANSWERS_BELOW.pattern}|{_SEE_WORDS}.{{0,50}}{_BELOW_WORDS}|{_BELOW_WORDS}[\w ]{{1,20}}{_SEE_WORDS}"
    r"|^\W*s\. ?u\.|[见見]下文",
    re.IGNORECASE,
)
"""Also matches phrases such as "see below", which may mean the earlier mail itself."""


QUOTING = re.compile(
    r"(?:quoting|zitat von|citando a?|citation de|quotation de|citat av|citat fra|citeren|missatge de) ",
    re.IGNORECASE,
)
"""Matches the beginning of Horde's attribution, "Quoting Ada <ada@example.com>:"."""


def is_original_message(line: str) -> bool:
    """Returns whether the line is a separator above an earlier mail, such as Outlook's "-----Original Message-----"
    or a notification's "-- Reply above this line"."""
    if line.startswith(">>> ") and line.endswith(" >>>"):
        return "@" in line and len(re.findall(r"\d+", line[:200])) >= 5
    return _is_message_title(_separator_title(line), _ORIGINAL) or _OTHER_MARKERS.match(line) is not None


def is_forwarded_message(line: str) -> bool:
    """Returns whether the line begins a forwarded mail, such as Gmail's "---------- Forwarded message ---------" or
    Apple Mail's "Begin forwarded message:"."""
    begins = line if line.endswith((":", "：")) and len(line.split()) <= 6 else ""
    return _is_message_title(_separator_title(line) or begins, _FORWARDED)


def is_reply(subject: str, has_references: bool, text: str) -> bool:
    """Returns whether a mail is a reply, as opposed to a forward or a new mail.

    ``has_references`` says whether it has In-Reply-To or References. Forwards have those too, so any subject prefix
    other than "Re:" and its translations counts as a forward's. A mail without a prefix is a reply if it has
    references or no subject."""
    prefix = _SUBJECT_PREFIX.search(_SUBJECT_TAGS.sub("", subject).lstrip())
    has_references = has_references and "fw" not in subject.lower()
    if prefix is None or (prefix.start() and not has_references):
        return has_references or subject == ""
    if prefix[1].lower() == "vs":  # a reply in Finnish, but a forward in Danish and Norwegian
        return re.search("Lähettäjä|kirjoitti", text.partition("Fra:")[0]) is not None
    return re.fullmatch(_REPLY_PREFIXES, prefix[1], re.IGNORECASE) is not None


def topic(subject: str) -> str:
    """Returns the subject normalized for comparison: in lower case, and without "Re:", "Fwd:", "[External]" and white
    space."""
    return "".join(re.split("[:：]", _SUBJECT_TAGS.sub("", subject))[-1].lower().split())


def _separator_title(line: str) -> str:
    """Returns the words between the dashes of a line such as "--- Title ---", or "" for any other line."""
    title = line.strip(" -_–—=*|")
    start = line.find(title)
    return title if start >= 3 and len(line) - start - len(title) >= 3 else ""


def _is_message_title(title: str, what: re.Pattern[str]) -> bool:
    return (
        len(title) < 60
        and len(re.split(r" |\d", title)) < 5
        and bool(what.search(title) and re.search(MESSAGE, title, re.I))
    )
