"""Answers to a mail, as people's mail programs write them in 20 languages. Written from how these programs format."""

import base64
import quopri
from collections.abc import Callable, Iterator
from email.message import Message
from email.mime.multipart import MIMEMultipart
from email.mime.nonmultipart import MIMENonMultipart
from html import escape
from typing import NamedTuple

Mail = Message


class Language(NamedTuple):
    """What differs: how programs introduce a quote, Outlook's labels, and what phones add."""

    charset: str
    first: str
    second: str
    wrote: str
    labels: tuple[str, str, str, str]
    phone: str


ADA = "Ada <ada@example.com>"
OLD = ("Shall we meet at 10:30?", "It is about: the engine")

LANGUAGES = [
    Language("us-ascii", "Yes, good idea.", "See you tomorrow at 9: I bring two coffees.", f"On Thu, Dec 17, 2026 at 4:37 PM {ADA} wrote:", ("From", "Sent", "To", "Subject"), "Sent from my iPhone"),
    Language("iso-8859-1", "Schöne Grüße aus Köln!", "Das geht für mich: 9 Uhr?", f"Am Do., 17. Dez. 2026 um 16:37 Uhr schrieb {ADA}:", ("Von", "Gesendet", "An", "Betreff"), "Von meinem iPhone gesendet"),
    Language("iso-8859-15", "Ça coûte 5 €.", "À bientôt, j'espère.", f"Le jeu. 17 déc. 2026 à 16:37, {ADA} a écrit :", ("De", "Envoyé", "À", "Objet"), "Envoyé de mon iPhone"),
    Language("windows-1252", "¡Mañana, sí!", "¿A qué hora?", f"El jue, 17 dic 2026 a las 16:37, {ADA} escribió:", ("De", "Enviado el", "Para", "Asunto"), "Enviado desde mi iPhone"),
    Language("iso-8859-1", "Perché no?", "Verrò più tardi.", f"Il giorno gio 17 dic 2026 alle ore 16:37 {ADA} ha scritto:", ("Da", "Inviato", "A", "Oggetto"), "Inviato da iPhone"),
    Language("utf-8", "Não posso amanhã.", "Até sexta: às três.", f"{ADA} escreveu (quinta, 17/12/2026 à(s) 16:37):", ("De", "Enviado", "Para", "Assunto"), "Enviado do meu iPhone"),
    Language("windows-1252", "Prima, één vraag.", "Hoe laat?", f"Op do 17 dec 2026 om 16:37 schreef {ADA}:", ("Van", "Verzonden", "Aan", "Onderwerp"), "Verstuurd vanaf mijn iPhone"),
    Language("iso-8859-1", "Självklart, på måndag.", "Hälsningar från Åsa.", f"Den tors 17 dec. 2026 kl 16:37 skrev {ADA}:", ("Från", "Skickat", "Till", "Ämne"), "Skickat från min iPhone"),
    Language("iso-8859-1", "Jeg kommer på søndag.", "Rødgrød med fløde.", f"Den tor. 17. dec. 2026 kl. 16.37 skrev {ADA}:", ("Fra", "Sendt", "Til", "Emne"), "Sendt fra min iPhone"),
    Language("iso-8859-15", "Hyvää päivää.", "Nähdään myöhemmin!", f"to 17. jouluk. 2026 klo 16.37 {ADA} kirjoitti:", ("Lähettäjä", "Lähetetty", "Vastaanottaja", "Aihe"), "Lähetetty iPhonesta"),
    Language("iso-8859-2", "Zażółć gęślą jaźń.", "Do zobaczenia później.", f"czw., 17 gru 2026 o 16:37 {ADA} napisał(a):", ("Od", "Wysłano", "Do", "Temat"), "Wysłane z iPhone'a"),
    Language("windows-1250", "Příliš žluťoučký kůň.", "Uvidíme se v pátek.", f"čt 17. 12. 2026 v 16:37 odesílatel {ADA} napsal:", ("Od", "Odesláno", "Komu", "Předmět"), "Odesláno z iPhonu"),
    Language("koi8-r", "Хорошо, договорились.", "До завтра!", f"чт, 17 дек. 2026 г. в 16:37, {ADA}:", ("От", "Отправлено", "Кому", "Тема"), "Отправлено с iPhone"),
    Language("iso-8859-7", "Καλημέρα, ναι.", "Τα λέμε αύριο.", f"Στις Πέμ 17 Δεκ 2026 στις 4:37 μ.μ., ο/η {ADA} έγραψε:", ("Από", "Στάλθηκε", "Προς", "Θέμα"), "Στάλθηκε από το iPhone μου"),
    Language("iso-8859-9", "Görüşürüz, iyi akşamlar.", "Şimdi çıkıyorum.", f"{ADA}, 17 Ara 2026 Per, 16:37 tarihinde şunu yazdı:", ("Kimden", "Gönderildi", "Kime", "Konu"), "iPhone'umdan gönderildi"),
    Language("windows-1255", "כן, בשמחה.", "נתראה מחר.", f"\u202bבתאריך יום ה׳, 17 בדצמ׳ 2026 ב-16:37 מאת {ADA}:\u202c", ("מאת", "נשלח", "אל", "נושא"), "נשלח מה-iPhone שלי"),
    Language("windows-1256", "نعم، بكل سرور.", "أراك غدا.", f"في الخميس، ١٧ ديسمبر ٢٠٢٦ في ٤:٣٧ م تمت كتابة ما يلي بواسطة {ADA}:", ("من", "تم الإرسال", "إلى", "الموضوع"), "أُرسل من الـ iPhone"),
    Language("iso-2022-jp", "了解しました。", "明日の九時に会いましょう。", f"2026年12月17日(木) 16:37 {ADA}:", ("差出人", "送信日時", "宛先", "件名"), "iPhoneから送信"),
    Language("gb2312", "好的，没问题。", "明天见！", f"{ADA} 于2026年12月17日周四 16:37写道：", ("发件人", "发送时间", "收件人", "主题"), "发自我的 iPhone"),
    Language("euc-kr", "네, 좋습니다.", "내일 만나요.", f"2026년 12월 17일 (목) 오후 4:37, {ADA}님이 작성:", ("보낸 사람", "보낸 날짜", "받는 사람", "제목"), "나의 iPhone에서 보냄"),
]  # fmt: skip


def answers() -> Iterator[tuple[str, bytes, str]]:
    """The name of each mail, the mail, and the text that its author has written."""
    for program in PROGRAMS:
        for number, language in enumerate(LANGUAGES):
            mail = program(language)
            mail["From"], mail["To"], mail["Subject"] = "bob@example.com", "answer@example.com", "Re: Engine"
            mail["Message-ID"] = f"<{program.__name__}-{number}@example.com>"
            yield f"{program.__name__} {number}", mail.as_bytes(), f"{language.first}\n\n{language.second}"


def gmail(own: Language) -> Mail:
    """Its text wraps the line above the quote."""
    begun, _, rest = own.wrote.partition("<")
    text = f"{own.first}\n\n{own.second}\n\n{begun}<\n{rest}\n\n{_quoted()}"
    html = (
        f'<div dir="ltr">{escape(own.first)}<div><br></div><div>{escape(own.second)}</div><div><br></div>'
        '<span class="gmail_signature_prefix">-- </span><br><div dir="ltr" class="gmail_signature"><div>Bob</div></div></div>'
        '<br><div class="gmail_quote gmail_quote_container"><div dir="ltr" class="gmail_attr">'
        f'{escape(own.wrote)}<br></div><blockquote class="gmail_quote" style="margin:0 0 0 .8ex">{_old()}</blockquote></div>'
    )
    return _mail("utf-8", text, html)


def gmail_text(own: Language) -> Mail:
    """Without HTML, and with the answer below the quote."""
    begun, _, rest = own.wrote.partition("<")
    return _mail("utf-8", f"{begun}<\n{rest}\n\n{_quoted()}\n\n{own.first}\n\n{own.second}\n-- \nBob\n+49 30 1234")


def outlook(own: Language) -> Mail:
    """The desktop program, which writes with Word."""
    labels = [f"<b>{label}:</b> {value}<br>" for label, value in zip(own.labels, _VALUES, strict=True)]
    html = (
        "<html><head><!--[if gte mso 9]><xml><o:shapedefaults>96</o:shapedefaults></xml><![endif]-->"
        "<style>p.MsoNormal {margin:0cm}</style></head><body><div class=WordSection1>"
        f"<p class=MsoNormal><span>{escape(own.first)}<o:p></o:p></span></p><p class=MsoNormal><o:p>&nbsp;</o:p></p>\r\n"
        f"<p class=MsoNormal>{escape(own.second)}<o:p></o:p></p><div><div style='border:none;border-top:solid #E1E1E1 1.0pt;"
        f"padding:3.0pt 0cm 0cm 0cm'><p class=MsoNormal>{''.join(labels)}</p></div></div>{_old()}</div></body></html>"
    )
    return _mail(own.charset, f"{own.first}\n\n{own.second}\n\n{_header(own)}", html)


def outlook_text(own: Language) -> Mail:
    """A mail without HTML, from a phone."""
    added = "Get Outlook for iOS<https://aka.ms/o0ukef>"
    return _mail(own.charset, f"{own.first}\n\n{own.second}\n\n{added}\n{'_' * 32}\n{_header(own)}")


def outlook_web(own: Language) -> Mail:
    """HTML only."""
    labels = "".join(f"<b>{label}:</b> {value}<br>" for label, value in zip(own.labels, _VALUES, strict=True))
    html = (
        f'<html><body dir="ltr"><div class="elementToProof">{escape(own.first)}</div><div class="elementToProof"><br></div>'
        f'<div class="elementToProof">{escape(own.second)}</div><div id="Signature"><p>Bob</p><div>Sales</div></div>'
        '<div id="appendonsend"></div><hr style="display:inline-block;width:98%" tabindex="-1">'
        f'<div id="divRplyFwdMsg" dir="ltr"><font>{labels}</font><div>&nbsp;</div></div>{_old()}</body></html>'
    )
    return _part("html", html, own.charset)


def apple_mail(own: Language) -> Mail:
    """Its text flows: a line that ends with a space goes on in the next."""
    text = f"{_flowed(own.first)}\n\n{_flowed(own.second)}\n\n{own.wrote}\n\n{_quoted()}"
    mail = _mail(own.charset, text)
    mail.set_param("format", "flowed")
    mail.set_param("delsp", "yes")
    return mail


def iphone(own: Language) -> Mail:
    """With the line that it adds."""
    html = (
        f'<html><body dir="auto">{escape(own.first)}<div><br></div><div>{escape(own.second)}<br id="lineBreakAtSignature">'
        f'<div dir="ltr">{escape(own.phone)}</div><div dir="ltr"><br><blockquote type="cite">{escape(own.wrote)}<br><br>'
        f'</blockquote></div><blockquote type="cite"><div dir="ltr">{_old()}</div></blockquote></div></body></html>'
    )
    return _mail("utf-8", f"{own.first}\n\n{own.second}\n\n{own.phone}\n\n> {own.wrote}\n> \n{_quoted()}", html)


def thunderbird(own: Language) -> Mail:
    """Below the quote, with a signature."""
    html = (
        f'<html><body><div class="moz-cite-prefix">{escape(own.wrote)}<br></div><blockquote type="cite" cite="mid:1@x">'
        f'{_old()}</blockquote><p>{escape(own.first)}</p><p>{escape(own.second)}</p><div class="moz-signature">-- <br>'
        "Bob</div></body></html>"
    )
    return _mail(own.charset, f"{own.wrote}\n{_quoted()}\n\n{own.first}\n\n{own.second}\n\n-- \nBob", html)


def thunderbird_between(own: Language) -> Mail:
    """Answers each line of the old mail."""
    first, second = _quoted().split("\n")
    return _mail(own.charset, f"{own.wrote}\n{first}\n\n{own.first}\n\n{second}\n\n{own.second}\n")


def samsung(own: Language) -> Mail:
    """A phone without HTML."""
    return _mail("utf-8", f"{own.first}\n\n{own.second}\n\n-------- {own.labels[3]} --------\n{_header(own)}")


PROGRAMS: list[Callable[[Language], Mail]] = [
    gmail, gmail_text, outlook, outlook_text, outlook_web, apple_mail, iphone, thunderbird, thunderbird_between, samsung
]  # fmt: skip

_VALUES = ("Ada", "17.12.2026 16:37", "bob@example.com", "Engine")


def _mail(charset: str, text: str, html: str = "") -> Mail:
    if not html:
        return _part("plain", text, charset)
    mail = MIMEMultipart("alternative", "----=_Part_1")
    mail.attach(_part("plain", text, charset))
    mail.attach(_part("html", html, charset))
    return mail


def _part(kind: str, text: str, charset: str) -> Mail:
    try:
        content = text.encode(charset)
    except UnicodeEncodeError:  # then programs use UTF-8
        charset, content = "utf-8", text.encode()
    part = MIMENonMultipart("text", kind, charset=charset)
    readable = charset.startswith(("us-", "iso-8859", "windows"))
    part["Content-Transfer-Encoding"] = "quoted-printable" if readable else "base64"
    part.set_payload((quopri.encodestring if readable else base64.encodebytes)(content).decode())
    return part


def _header(own: Language) -> str:
    return "\n".join([*(f"{label}: {value}" for label, value in zip(own.labels, _VALUES, strict=True)), "", *OLD])


def _quoted() -> str:
    return "\n".join(f"> {line}" for line in OLD)


def _old() -> str:
    return "".join(f"<div>{line}</div>" for line in OLD)


def _flowed(text: str) -> str:
    return f"{text[:5]} \n{' ' if text[5:6] == ' ' else ''}{text[5:]}"  # a space at the start is doubled
