"""Tests separating the text of a reply from what mail programs add, with one sample for each program."""

import time
from html import escape

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from postroom.processors.inbound_mail.mail import read_mail
from postroom.processors.inbound_mail.mime import parse

MARKED = "> It is on its way.\n> When?\n"
UNMARKED = "\nIt is on its way.\nWhen?\n"

BELOW_AN_ANSWER = {
    "GMX": (
        'Gesendet: Montag, 03. Januar 2022 um 16:05 Uhr\nVon: "Shop" <shop@example.com>\n'
        "An: ada@example.com\nBetreff: Your order\n" + UNMARKED
    ),
    "Samsung": (
        "-------- Original message --------\nFrom: Shop <shop@example.com>\n"
        "Date: 1/3/22  4:05 PM  (GMT+01:00)\nTo: ada@example.com\nSubject: Your order\n" + UNMARKED
    ),
    "Samsung, German": (
        "-------- Ursprüngliche Nachricht --------\nVon: Shop <shop@example.com>\n"
        "Datum: 03.01.22  16:05  (GMT+01:00)\nAn: ada@example.com\nBetreff: Your order\n" + UNMARKED
    ),
    "Proton": (
        "------- Original Message -------\n"
        "On Monday, January 3rd, 2022 at 4:05 PM, Shop <shop@example.com> wrote:\n\n" + MARKED
    ),
    "Proton for iOS": (
        "Sent from Proton Mail for iOS\n\n-------- Original Message --------\n"
        "On Monday, 01/03/22 at 16:05 Shop <shop@example.com> wrote:\n" + UNMARKED
    ),
    "Fastmail": "On Mon, Jan 3, 2022, at 4:05 PM, Shop wrote:\n" + MARKED,
    "Spark": "On 3 Jan 2022, 16:05 +0100, Shop <shop@example.com>, wrote:\n" + UNMARKED,
    "Mail.ru": "Понедельник, 3 января 2022, 16:05 +03:00 от Shop <shop@example.com>:\n \n" + UNMARKED,
    "Yandex": '03.01.2022, 16:05, "Shop" <shop@example.com>:' + UNMARKED,
    "QQ": (
        '------------------ 原始邮件 ------------------\n发件人: "Shop" <shop@example.com>;\n'
        '发送时间: 2022年1月3日(星期一) 下午4:05\n收件人: "Ada"<ada@example.com>;\n主题: Your order\n' + UNMARKED
    ),
    "163.com": 'At 2022-01-03 16:05:10, "Shop" <shop@example.com> wrote:\n>It is on its way\n',
    "163.com, Chinese": '在 2022-01-03 16:05:10，"Shop" <shop@example.com> 写道：\n>It is on its way\n',
    "GroupWise": ">>> Shop <shop@example.com> 03.01.2022 16:05 >>>\n" + UNMARKED,
    "Lotus Notes": (
        "From:\tShop/Berlin/ACME@ACME\nTo:\tAda\nDate:\t03.01.2022 16:05\nSubject:\tYour order\n" + UNMARKED
    ),
    "Evolution": "On Mon, 2022-01-03 at 16:05 +0100, Shop wrote:\n" + MARKED,
    "Mutt": "On Mon, Jan 03, 2022 at 04:05:10PM +0100, Shop wrote:\n" + MARKED,
    "Gnus": "Shop <shop@example.com> writes:\n\n" + MARKED,
    "Claws Mail": "On Mon, 3 Jan 2022 16:05:10 +0100\nShop <shop@example.com> wrote:\n\n" + MARKED,
    "K-9 Mail": ("Am 3. Januar 2022 16:05:10 MEZ schrieb Shop <shop@example.com>:\n>It is on its way\n>When?\n"),
    "Roundcube": "Am 03.01.2022 16:05, schrieb Shop:\n" + MARKED,
    "Horde": "Zitat von Shop <shop@example.com>:\n\n" + MARKED,
    "Zimbra": (
        '----- Mail original -----\nDe: "Shop" <shop@example.com>\nÀ: "Ada" <ada@example.com>\n'
        "Envoyé: Lundi 3 Janvier 2022 16:05:10\nObjet: Your order\n" + UNMARKED
    ),
    "Zimbra, desktop": "----- On Jan 3, 2022, at 4:05 PM, Shop shop@example.com wrote:\n\n" + MARKED,
    "T-Online": (
        "-----Original-Nachricht-----\nBetreff: Your order\nDatum: 2022-01-03T16:05:10+0100\n"
        'Von: "Shop" <shop@example.com>\nAn: "ada@example.com" <ada@example.com>\n' + UNMARKED
    ),
    "Orange": (
        '> Message du 03/01/22 16:05\n> De : "Shop" <shop@example.com>\n> A : ada@example.com\n'
        "> Objet : Your order\n>\n> It is\n"
    ),
    "Libero": "Il 03/01/2022 16:05 Shop <shop@example.com> ha scritto:\n\n" + UNMARKED,
    "Outlook Express": (
        '----- Original Message ----- \nFrom: "Shop" <shop@example.com>\nTo: <ada@example.com>\n'
        "Sent: Monday, January 03, 2022 4:05 PM\nSubject: Your order\n" + UNMARKED
    ),
    "Hotmail": (
        "Date: Mon, 3 Jan 2022 16:05:10 +0100\nFrom: shop@example.com\nTo: ada@example.com\n"
        "Subject: Your order\n" + UNMARKED
    ),
    "Windows Mail": (
        "Sent from Mail for Windows\n\nFrom: Shop\nSent: Monday, January 3, 2022 4:05 PM\nTo: Ada\n"
        "Subject: Your order\n" + UNMARKED
    ),
    "BlackBerry": (
        "  Original Message  \nFrom: Shop\nSent: Monday, January 3, 2022 4:05 PM\nTo: Ada\n"
        "Subject: Your order\n" + UNMARKED
    ),
    "Outlook for Mac": (
        "From: Shop <shop@example.com>\nDate: Monday, 3 January 2022 at 16:05\n"
        "To: Ada <ada@example.com>\nSubject: Your order\n" + UNMARKED
    ),
    "Outlook on the web": (
        "________________________________\nFrom: Shop <shop@example.com>\n"
        "Sent: 03 January 2022 16:05\nTo: Ada <ada@example.com>\nSubject: Your order\n" + UNMARKED
    ),
    "Outlook, wrapped": (
        "From: Shop <shop@example.com>\nSent: 03 January 2022 16:05\nTo: Ada <ada@example.com>\n"
        "Cc: Bob <bob@example.com>; Eve\n <eve@example.com>\nSubject: [EXTERNAL] Your order\n"
        "Importance: High\n" + UNMARKED
    ),
    "Apple Mail": "> Am 03.01.2022 um 16:05 schrieb Shop <shop@example.com>:\n> \n> It is\n",
    "Gmail, Spanish": "El lunes, 3 de enero de 2022, Shop <shop@example.com> escribió:\n\n" + MARKED,
    "Gmail, French": (
        "Le lun. 3 janv. 2022 à 16:05, Some Very Long Name Of A Shop <\n"
        "some.long.address@example.com> a écrit :\n\n" + MARKED
    ),
    "Gmail, Dutch": "Op ma 3 jan. 2022 om 16:05 schreef Shop <shop@example.com\n>:\n\n" + MARKED,
    "Gmail, Japanese": "2022年1月3日(月) 16:05 Shop <shop@example.com>:\n\n" + MARKED,
    "Gmail, Catalan": "Missatge de Shop <shop@example.com> del dia dl., 3 de gen. 2022 a les 16:05:\n\n" + MARKED,
    "Tuta": "3. Jan. 2022, 16:05 von shop@example.com:\n\n" + MARKED,
    "mailbox.org": "Shop <shop@example.com> hat am 03.01.2022 16:05 CET geschrieben:\n\n" + MARKED,
    "The Bat!, German": "Montag, 3. Januar 2022, 16:05:10, schrieben Sie:\n\n" + MARKED,
    "Thunderbird, Korean": "2022-01-03 오후 4:05에 Shop 이(가) 쓴 글:\n" + MARKED,
    "Outlook, Romanian": (
        "De la: Shop <shop@example.com>\nTrimis: luni, 3 ianuarie 2022 16:05\nCătre: Ada <ada@example.com>\n"
        "Subiect: Your order\n" + UNMARKED
    ),
    "Gmail, Vietnamese": ("Vào Th 2, 3 thg 1, 2022 vào lúc 16:05 Shop <shop@example.com> đã viết:\n\n" + MARKED),
    "Gmail, Hungarian": ("Shop <shop@example.com> ezt írta (időpont: 2022. jan. 3., H, 16:05):\n\n" + MARKED),
    "Thunderbird, French": "Le 03/01/2022 à 16:05, Shop a écrit :\n" + MARKED,
    "Thunderbird": "On 03.01.22 16:05, Shop wrote:\n>\n> It is\n>\n",
    "Outlook for Android": (
        "Get Outlook for Android<https://aka.ms/AAb9ysg>\n________________________________\n"
        "From: Shop <shop@example.com>\nSent: Monday, January 3, 2022 4:05:10 PM\n"
        "To: Ada <ada@example.com>\nSubject: Your order\n" + UNMARKED
    ),
    "Avast": "--\nDiese E-Mail wurde von Avast-Antivirussoftware auf Viren geprüft.\nwww.avast.com\n",
    "GMX for Android": ("--\nDiese Nachricht wurde von meinem Android Mobiltelefon mit GMX Mail gesendet.\n"),
    "iPhone, Chinese": "从我的iPhone发送\n",
    "Outlook for Android, German": "Outlook für Android beziehen\n",
    "Yahoo for iPhone": "Sent from Yahoo Mail for iPhone\n",
    "iPhone, Italian": "Inviato da iPhone\n",
    "AquaMail": "Sent with AquaMail for Android\nhttps://www.mobisystems.com/aqua-mail\n",
    "Samsung, AT&T": "Sent via the Samsung Galaxy S® 6, an AT&T 4G LTE smartphone\n",
    "Google Groups": (
        '-- \nYou received this message because you are subscribed to the Google Groups "x" group.\n'
        "To unsubscribe from this group, send an email to x+unsubscribe@googlegroups.com.\n"
    ),
    "Mailman": (
        "_______________________________________________\n"
        "Shop mailing list -- shop@lists.example.com\n"
        "To unsubscribe send an email to shop-leave@lists.example.com\n"
    ),
    "groups.io": (
        "-=-=-=-=-=-=-=-=-=-=-=-\nGroups.io Links: You receive all messages sent to this group.\n"
        "View/Reply Online (#1): https://groups.io/g/x/message/1\n-=-=-=-=-=-=-=-=-=-=-=-\n"
    ),
    "a disclaimer": (
        "____________\n"
        "Diese E-Mail enthält vertrauliche Informationen. Wenn Sie nicht der Adressat sind oder diese E-Mail "
        "irrtümlich erhalten haben, informieren Sie bitte sofort den Absender, und vernichten Sie diese Mail.\n"
    ),
}

SIGNATURES = {
    "-- \nAda": "",
    "--\nAda\nhttps://ada.example": "",
    "---\nAda": "",
    "—\nAda Lovelace\n@ada": "",
    "Regards,\nAda\nHead of Engines\n+44 20 1234 5678": "\n\nRegards,\nAda",
    "━━━━━━━━\n株式会社エンジン\n山田 太郎\nTEL: 03-1234-5678\n━━━━━━━━": "",
    "Atenciosamente,\nAda\n(11) 91234-5678": "\n\nAtenciosamente,\nAda",
    "Ada Lovelace\nAnalytical Ltd.\n0171 1234567": "\n\nAda Lovelace",
}

WRITTEN_BY_PEOPLE = [
    "From: Berlin\nTo: Paris\nDate: 3 May 2026, 10:15\n\nCan you book this?",
    "Please change my address:\nFrom: ada@old.example\nTo: ada@new.example\nThanks",
    (
        "Here are my data:\n\nName: Ada Lovelace\nE-mail: ada@example.com\n"
        "Appointment: 3 March 2026 10:15\nSubject: Your order\n\nThe router is dead again."
    ),
    "Date: 3 March 2026 10:15\nTime: flexible\nFrom: home\n\nok?",
    "I sent this on 3 March 2026 at 10:15 to shop@example.com:\n\nMy order is missing.",
    "On 3 March 2026 at 10:15 I called Shop <shop@example.com>, and they said:\n\nIt comes tomorrow.",
    "Sent from Berlin.",
    "It was sent with DHL.\nSent by mail",
    "Where is it?\nSent from my bank account yesterday",
    "Gesendet mit DHL",
    "Von meinem Konto gesendet",
    "++",
    "+1",
    "👍",
    "?",
    "-",
    "Our prices:\n\n---\nMilk\nEggs\nBread",
    "Shopping list\n-----\nMilk 1.20\nhttp://example.com",
    "Deploy it now.\n--\nNo, wait: not before Monday!",
    ("Two points.\n--\nThe first one is that it came late and\nnobody told me\n--\nThe second one is the broken box"),
    "Please deliver to my office.\n\nBob Smith\nAcme Ltd\n12 Street\n+49 30 1234567",
    "You can reach my colleague.\n\nBob Smith\nbob@example.com\n0171 1234567",
    "Thanks,\nAda\n\nPS: do not ring the bell, and call 0171 1234567",
    "Thanks!\nThe blue one please",
    ">100 pieces\n>5 boxes\nplease",
    "Budget:\n>500 EUR",
    "> 18 years, yes",
    "My boss wrote in 2025:\n\nWe pay 100 EUR.",
    "As Bob wrote on 3 March:\n\nit is fine",
    "Please forward this message:\n\nIt is late.",
    "----- Prices -----\n100 EUR\n----- Original price -----\n200 EUR",
    "This is confidential.\n\nI am the recipient of the parcel and did not get it.",
    "Warning: the box from outside was wet, see my last mail.\n\nWhat now?",
    "Attention! The external disk in my mail was broken.",
    "Caution: external parts missing in the message box I got\n\nSend them",
    "I need:\n- Milk\n- Eggs\n-Bread\nwww.example.com",
    "Hi,\n\nOn Monday at 10:15 we said:\n\nI pay 100.",
    "To: all\nCc: nobody\n\nlol",
    "Best regards to your boss!\nAnd send me the invoice to ada@example.com please",
    "Ada Lovelace\nHauptstr. 5\n10115 Berlin\n0171 1234567",
    "My address is:\n\nAda Lovelace\nHauptstr. 5\n10115 Berlin\n0171 1234567",
    "Get Outlook for Android, it has tabs",
    "Sent from my phone it never arrives",
    "Gesendet vom Handy kommt es nie an",
    "Envoyé depuis mon téléphone ça ne marche jamais",
    "Cheers\nTom will call you under 0171 1234567",
    "Subject: Your order\nTo: Ada\nSize: XL",
    "* one\n* two\n***\nthree",
    "From: 3 March 2026 10:15\nTo: 4 March 2026 12:00\nWhere: ada@example.com",
    "Please check this clause:\n\nThe Recipient shall hold all Confidential Information in strict confidence, and "
    "shall not give any information to others without a written permission, except to its staff.\n\nIs it fine.",
    "I have got this:\n\nThis e-mail may contain confidential information. If you are not the intended recipient, "
    "tell the sender, delete this e-mail and all copies of it, and tell nobody about it.\n\nWhat does it mean?",
    "Which colour?\n---\nBlue",
    "Hello\n-----\nPlease remove me from the mailing list",
    "I need a room.\n\nDate: 3 May 2026 10:15\nTo: Berlin\nMail: ada@example.com",
    "I wait.\n\nOn 3 March 2026 at 10:15 I wrote to Shop <shop@example.com>:\n\nWhere is it?\n\nThey do not answer.",
    "I wait.\n\nI sent Shop <shop@example.com> what Bob wrote:\n\nWhere is it?\n\nThey do not answer.",
    "It says:\n\n2022-01-03 16:05:10 ada@example.com wrote:\n5 bytes\n\nWhat now?",
    "I got this from you:\n\n-----Original Message-----\nBuy now!\n\nIs it spam?",
    "Mein Paket fehlt.\n\nVon: Köln\nAn: Berlin\nGesendet: 03.01.2022 16:05\n\nBitte suchen!",
    ">>> 1+1\n3\n>>> 2+2\n5\n\nWhy?",
    "I see this:\n\n> npm install\n\nThen it hangs.",
    "Thanks,\nAda\nhttps://example.com/my-photo",
    "Thanks,\nAda\n\nNew mobile: +44 20 7946 0000 (from Monday)",
    "Thanks,\nAda\n\nInvoice address:\nEngines GmbH, 10115 Berlin\ninvoice@engines.example",
    "Please change the address.\n\nThanks\n\nCharles Babbage\n1 Dorset Street\n+44 20 7946 0001",
    "Thanks,\nAda\n\nOrder 4711-0815\n0171 1234567",
    "My virus scanner says that your mail has a virus, found by Avast.",
    "Bob wrote:\n> It is paid.\n> Send it.",
    "Look\n\nFrom: Bob <bob@example.org>\nSent: 3 January 2022 16:05\nSubject: Lamp\n\nIt is paid.\n\nIs it?",
    "See the log\n2022/01/03 16:05 refused <ada@example.com>\n\nWhy?",
    "Send these\n--\nBlue Lamp\nRed Chair",
    "Please send it to\n\nAda Lovelace\nHauptstr. 5\n0171 1234567",
    "I take:\n--\n2 red\n1 blue",
    "My file:\nfrom: a@example.com\nto: b@example.com\ndate: 2026-12-17 16:37\nsubject: test\nis it right?",
]

WROTE = "On 3/1/22 16:05, Shop wrote:"
HEADER = "From: shop@example.com<br>Date: 3 January 2022 16:05<br>To: Ada<br>"
HTML = {
    "Yahoo": f'<div id="ydp1yahoo_quoted_2" class="ydp1yahoo_quoted"><div>{WROTE}</div><div>old</div></div>',
    "GMX": f'<div name="quote">{HEADER}old</div>',
    "Spark": f'<div name="messageSignatureSection">Ada</div><div name="messageReplySection">{WROTE}<br>old</div>',
    "Hotmail": f'<hr id="stopSpelling">{HEADER}old',
    "Outlook": f'<div id="Signature">Ada</div><hr><div id="divRplyFwdMsg">{HEADER}</div>old',
    "Outlook, in Welsh": '<div id="divRplyFwdMsg">Oddi wrth: s@example.com<br>Anfonwyd: 16:05<br>At: Ada</div>old',
    "Outlook for iOS": f'<div id="mail-editor-reference-message-container"><div>{HEADER}old</div></div>',
    "Outlook for Mac": f'<div><span id="OLK_SRC_BODY_SECTION">{HEADER}</span></div><div>old</div>',
    "Windows Mail": f'<div style="border-top-color: rgb(229, 229, 229); border-top-width: 1px">{HEADER}</div>old',
    "Zoho": '<div class="zmail_extra">---- On Mon, 03 Jan 2022 16:05 Shop wrote ----<div>old</div></div>',
    "Thunderbird": f'<p class="moz-cite-prefix">{WROTE}</p><blockquote>old</blockquote><p class="moz-signature">Ada',
    "Gmail": "<blockquote>old</blockquote>",
}

GMAIL = """---------- Forwarded message ---------
From: Courier <c@example.com>
Date: Mon, Jan 3, 2022 at 4:05 PM
Subject: Parcel
To: Ada <ada@example.com>

It is lost.
> It was here."""
APPLE = """Begin forwarded message:

From: Courier <c@example.com>
Subject: Parcel

It is lost."""
OUTLOOK = """From: Courier <c@example.com>
Sent: Monday, January 3, 2022 4:05 PM
To: Ada <ada@example.com>
Subject: Parcel

It is lost."""


def text(body: str, subject: str = "Re: Your order", kind: str = "plain") -> str:
    headers = (
        f"From: Ada Lovelace <ada@example.com>\nSubject: {subject}\nContent-Type: text/{kind}; charset=utf-8\n\n"
    )
    return read_mail(parse((headers + body).encode())).text


@pytest.mark.parametrize("program", BELOW_AN_ANSWER)
def test_text_that_programs_add_below_an_answer_is_removed(program: str) -> None:
    assert text(f"Yes, please.\n\n{BELOW_AN_ANSWER[program]}") == "Yes, please."


@pytest.mark.parametrize("signature", SIGNATURES)
def test_signatures_are_recognized(signature: str) -> None:
    assert text(f"Yes, please.\n\n{signature}") == f"Yes, please.{SIGNATURES[signature]}"
    assert text(f"Yes, please.\n\n{signature}\n\nOn 3/1/22 16:05, Shop wrote:\n{MARKED}\nWhen?") == (
        f"Yes, please.{SIGNATURES[signature]}\n\nWhen?"
    )


@pytest.mark.parametrize("written", WRITTEN_BY_PEOPLE)
def test_no_word_of_a_person_is_lost(written: str) -> None:
    assert text(written) == written
    assert text(f"Hello Bob!\n\n{written}") == f"Hello Bob!\n\n{written}"
    assert text(f"{written}\n\nOn 3 Jan 2022, at 16:05, Shop <shop@example.com> wrote:\n\n{MARKED}") == written
    lines = "".join(f"<div>{escape(line) or '<br>'}</div>" for line in written.split("\n"))
    assert text(lines, kind="html") == written


@pytest.mark.parametrize("program", HTML)
def test_quotes_in_html_are_removed(program: str) -> None:
    assert text(f"<div>Yes, please.</div>{HTML[program]}", kind="html") == "Yes, please."


@pytest.mark.parametrize(
    "whole",
    [
        "On 3 March 2026 at 10:15, Shop <shop@example.com> wrote:\n\nWhich size?\n\nXL please.",
        "Hi Bob,\n\nOn 3 March 2026 at 10:15, Shop <shop@example.com> wrote:\n\nWhich size?\n\nXL please.",
        f"{OUTLOOK}\nAda: where?",
        f"Hi Bob, please see my answers below.\n\n{OUTLOOK}\nAda: where?",
        f"Antworten im Text.\n\n{OUTLOOK}\nAda: where?",
        f"I have answered in your mail.\n\n{OUTLOOK}\nAda: where?",
        "--\nCan I write here too?",
        "> a quote that no program has introduced\n> is all that there is",
    ],
)
def test_if_nothing_would_be_left_the_text_stays(whole: str) -> None:
    assert text(whole, "Re: Parcel") == whole


@pytest.mark.parametrize(
    "answer", ["Hello world.", ":+1:", "On Monday.\n\nPriority: high", "Date: Monday\nTo: Paris"]
)
def test_the_end_of_an_answer_is_not_a_header(answer: str) -> None:
    assert text(f"{answer}\n\n{OUTLOOK}", "Re: Parcel") == answer


def test_html_without_the_end_of_its_head_is_read() -> None:
    """HTML allows that."""
    assert text("<html><head><title>Re: Order</title><body>Yes, please.", kind="html") == "Yes, please."


def test_a_signature_above_more_text_stays() -> None:
    assert text('<p>Yes.<p class="signature">Ada<p>Or no?', kind="html") == "Yes.\nAda\nOr no?"


def test_an_html_signature_is_kept_if_it_is_the_only_text() -> None:
    assert text('<div class="gmail_signature">Yes, the blue one.</div><blockquote>old</blockquote>', kind="html") == (
        "Yes, the blue one."
    )
    for signature in ("Ada", "Sent with Proton Mail secure email."):
        assert text(f'<div class="gmail_signature">{signature}</div><blockquote>old</blockquote>', kind="html") == ""


@pytest.mark.parametrize("forwarded", [GMAIL, APPLE, OUTLOOK])
def test_forwarded_mails_stay(forwarded: str) -> None:
    assert text(forwarded, "Fwd: Parcel") == forwarded
    assert text(f"FYI\n\nSent from my iPhone\n\n{forwarded}", "Fwd: Parcel") == f"FYI\n\n{forwarded}"
    quoted = "\n".join(f"> {line}" for line in forwarded.split("\n"))
    assert text(f"FYI\n\n{quoted}", "WG: Parcel") == f"FYI\n\n{forwarded}"
    assert text(f"Yes.\n\nOn 3/1/22 16:05, Shop wrote:\n{quoted}", "Re: Fwd: Parcel") == "Yes."


def test_what_people_quote_indent_and_number_themselves_stays() -> None:
    own = '<p>You say:<blockquote>Free returns</blockquote>Is that true?<ol start="2"><li>And<li>this?</ol>'
    assert text(own, kind="html") == "You say:\n> Free returns\nIs that true?\n2. And\n3. this?"
    indented = 'Text:<blockquote style="margin:0 0 0 40px;border:none;padding:0px">indented</blockquote>'
    assert text(indented, kind="html") == "Text:\nindented"


def test_a_reaction_of_gmail_is_its_emoji() -> None:
    parts = {
        "text/vnd.google.email-reaction+json": '{"emoji": "👍"}',
        "text/html": "<p>👍<p>Ada reacted via <a>Gmail</a>",
    }
    body = "".join(f"--b\nContent-Type: {kind}; charset=utf-8\n\n{part}\n" for kind, part in parts.items())
    mail = read_mail(parse(f"Content-Type: multipart/alternative; boundary=b\n\n{body}--b--".encode()))
    assert (mail.text, mail.attachments) == ("👍", [])


def test_answers_within_the_quote_are_kept() -> None:
    quote = (
        '<div class="gmail_attr">On 3/1/22 16:05, Shop wrote:</div>'
        '<blockquote type="cite">Size? <font color="#0000ff">XL</font></blockquote>'
    )
    assert text(f"<p>See inline{quote}", kind="html").endswith("Size? XL")
    assert text(f"<p>See you{quote}", kind="html") == "See you"


def test_what_people_quote_above_the_quote_of_their_program_stays() -> None:
    own = "What is this?\n\n> a = 1\n> b = 2"
    assert text(f"{own}\n\nOn 3/1/22 16:05, Shop wrote:\n{MARKED}") == own


def test_emoji_that_are_pictures_stay() -> None:
    picture = '<img alt="{}" src="https://example.com/1.png">'
    assert text(f"Great {picture.format('👍🏽')}{picture.format('Logo')}", kind="html") == "Great 👍🏽"


def test_the_full_text_has_quotes_and_signature() -> None:
    content = f"Yes.\n-- \nAda\n\nOn 3/1/22 16:05, Shop wrote:\n{MARKED}"
    assert read_mail(parse(f"Subject: Re: x\n\n{content}".encode())).full_text == content.replace("-- ", "--").strip()
    html = '<p>Yes.</p><div class="moz-signature">Ada</div><blockquote>old</blockquote>'
    mail = read_mail(parse(f"From: ada@example.com\nContent-Type: text/html\n\n{html}".encode()))
    assert (mail.text, mail.full_text) == ("Yes.", "Yes.\n\nAda\n> old")


def test_answers_between_quotes_are_kept() -> None:
    mail = (
        "On Wed, Apr 29, 2026 at 4:22 PM Shop <shop@example.com> wrote:\n\n> Which size?\nXL\n"
        "> Which colour would you like to have for the second of your orders, and which\nthe blue one\n"
        "> for the third?\n\nRed."
    )
    assert text(mail) == "XL\n\nthe blue one\n\nRed."
    assert text("reply On Wed, Apr 4, 2012 at 3:59 PM, bob@example.com wrote:\n> Hi") == "reply"


def test_warnings_of_mail_servers_are_removed() -> None:
    warning = "CAUTION: This email originated from outside of the organization. Do not click links."
    assert text(f"{warning}\n\nYes, please.") == text(f"{warning}\nYes, please.") == "Yes, please."


SIGNS = (
    "On 3 ", "Ada <a@b.c> ", "2026 16:05 ", "wrote", ":", "\n", "\n\n", "> ", "--", "-- \n", "From: ", "Date: ",
    "Re: x", "iPhone", "-----Original Message-----",
    "Forwarded message", "Sent from my ", "Regards,\n", "+49 30 1234567",
    "confidential ", "mail ", "recipient ", "http://a", "<", ">", "(", "_", " ", "a", "A", "1", "\u200f", "原",
)  # fmt: skip
"""What the rules look for."""

anything = st.lists(st.sampled_from(SIGNS), min_size=1, max_size=6).map("".join)


@pytest.mark.medium
@settings(derandomize=True, deadline=None, max_examples=50)
@given(st.lists(anything, max_size=5).map("\n".join), st.sampled_from(["Re: x", "Your order"]))
def test_an_answer_stays_whatever_is_below_it(below: str, subject: str) -> None:
    answer = "The blue one is fine.\nBut it must come before Monday."
    assert text(f"{answer}\n\n{below}", subject).startswith(answer)


@pytest.mark.medium
@settings(derandomize=True, deadline=None, max_examples=20)
@given(anything)
def test_no_text_takes_long(piece: str) -> None:
    """An expression that goes back over the text for each of its characters would take minutes."""
    started = time.process_time()
    text(piece * (20_000 // len(piece)))
    assert time.process_time() - started < 3


@pytest.mark.medium
@pytest.mark.parametrize("first", ['<div class="gmail_signature">', "<style>", "<blockquote>"])
def test_no_html_takes_long(first: str) -> None:
    """Looking at all open elements for each tag would take many seconds."""
    inner = first if first == "<style>" else "<div>"
    html = f"{first}{inner * 19_000}{'<span>x' * 19_000}"
    started = time.process_time()
    read_mail(parse(f"Content-Type: text/html\n\n{html}".encode()))
    assert time.process_time() - started < 3
