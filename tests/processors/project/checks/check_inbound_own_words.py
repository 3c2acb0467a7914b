"""Whatever a person writes, and wherever the cursor is, the words reach the application.

A template is a mail as a program prepares it. Each "@@" is a place for the cursor. Inside the old mail there is none,
because nothing in a mail tells such words from the old ones.
"""

import random
import re
from html import escape

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from postroom.processors.inbound_mail import attributions, boilerplate, phrases, replies, signatures
from postroom.processors.inbound_mail.mail import read_mail
from postroom.processors.inbound_mail.mime import parse

OLD = "Your parcel is on its way."
WROTE = "On Mon, 4 Jan 2027 at 09:12, Shop <shop@example.com> wrote:"
HEADER = "From: Shop <shop@example.com>\nSent: Monday, January 4, 2027 9:12 AM\nTo: Ada\nSubject: Your order"
SIGNATURE = "Ada Lovelace\nEngines Ltd\n+44 20 7946 0000"
DISCLAIMER = (
    "This email is confidential and may be privileged. If you are not the\n"
    "intended recipient, tell the sender and delete all copies of it."
)
WARNING = "CAUTION: This email came from outside the company. Do not open attachments."


def html(text: str) -> str:
    return escape(text).replace("\n", "<br>") + "<br>"


PLAIN = {
    "Gmail": f"@@\n@@{WROTE}\n@@\n> {OLD}\n@@>\n> {OLD}\n\n@@\n-- \n@@{SIGNATURE}\n@@",
    "Gmail, wrapped": f"@@\n@@{WROTE.replace('> ', chr(10) + '> ')}\n\n> {OLD}\n@@",
    "Gmail, German": f"@@Shop <shop@example.com> schrieb am Mo., 4. Jan. 2027, 09:12:\n\n> {OLD}\n@@",
    "Thunderbird": f"@@Am 04.01.27 um 09:12 schrieb Shop:\n@@> {OLD}\n@@\n-- \n{SIGNATURE}\n@@",
    "Apple Mail": f"@@\nSent from my iPhone\n@@\n> {WROTE}\n> \n> {OLD}\n\n@@",
    "Proton": f"@@\n------- Original Message -------\n{WROTE.replace('Mon', 'Wednesday')}\n\n> {OLD}\n\n@@",
    "Gnus": f"@@Shop <shop@example.com> writes:\n\n> {OLD}\n\n@@-- \n{SIGNATURE}\n",
    "Outlook": f"@@\nRegards,\n{SIGNATURE}\n@@\n-----Original Message-----\n{HEADER}\n\n{OLD}\n",
    "Outlook on the web": f"@@________________________________\n{HEADER}\n\n{OLD}\n",
    "Outlook for Mac": f"@@\n@@{HEADER}\n\n{OLD}\n",
    "a company's server": f"{WARNING}\n@@\n-- \n{SIGNATURE}\n@@\n@@{DISCLAIMER}\n@@\n{WROTE}\n> {OLD}\n\n@@",
    "a footer with a heading": f"@@\n{WROTE}\n> {OLD}\n\n@@{'_' * 30}\n@@\nLegal Notice\n\n{DISCLAIMER}\n\n@@",
    "Lotus Notes": f"@@\n\nShop <shop@example.com>\n04/01/27 09:12\n\nTo\nAda\ncc\n\nSubject\nYour order\n\n{OLD}\n",
}
HTML = {
    "Gmail": (
        '<div dir="ltr">@@<span class="gmail_signature_prefix">-- </span><br><div class="gmail_signature">'
        f'@@{html(SIGNATURE)}@@</div></div><br><div class="gmail_quote"><div class="gmail_attr">@@{html(WROTE)}@@'
        f'</div><blockquote class="gmail_quote">{OLD}</blockquote>@@<blockquote class="gmail_quote">{OLD}'
        "</blockquote>@@</div>@@"
    ),
    "Thunderbird": (
        f'@@<div class="moz-cite-prefix">@@</div><div class="moz-cite-prefix">@@{html(WROTE)}@@</div>'
        f'<blockquote type="cite">{OLD}</blockquote>@@<div class="moz-signature">-- <br>@@{html(SIGNATURE)}@@</div>'
    ),
    "Apple Mail": (
        '@@<div id="AppleMailSignature">@@Sent from my iPhone<br>@@</div><div><br><blockquote type="cite">'
        f'@@{html(WROTE)}<br></blockquote></div><blockquote type="cite">{OLD}</blockquote>@@'
    ),
    "Outlook": (
        f'@@<div id="Signature">@@{html(SIGNATURE)}@@</div><div id="appendonsend">@@</div><hr>'
        f'<div id="divRplyFwdMsg">@@{html(HEADER)}</div><div>{OLD}</div>'
    ),
    "Outlook for Windows": (
        '@@<div style="border:none;border-top:solid #E1E1E1 1.0pt;padding:3.0pt 0in 0in 0in">'
        f"@@<p>{html(HEADER)}</p></div><p>{OLD}</p>"
    ),
    "Outlook for Mac": f'@@<span id="OLK_SRC_BODY_SECTION">@@<div>{html(HEADER)}</div><div>{OLD}</div></span>@@',
    "Yahoo": f'@@<div class="yahoo_quoted">@@<div>{html(WROTE)}</div><div><br></div><div>{OLD}</div></div>@@',
    "Proton": (
        f'@@<div class="protonmail_signature_block">@@{html(SIGNATURE)}</div><div class="protonmail_quote">'
        f'@@{html(WROTE)}<blockquote class="protonmail_quote" type="cite">{OLD}</blockquote>@@</div>'
    ),
    "Mailspring": (
        "@@<signature>@@Sent from Mailspring, the best free email app for work</signature>"
        f'<div class="gmail_quote_attribution">@@{html(WROTE)}</div><blockquote>{OLD}</blockquote>@@'
    ),
}
TEMPLATES = {
    f"{program}, {kind}": (kind, template)
    for kind, templates in (("plain", PLAIN), ("html", HTML))
    for program, template in templates.items()
}

PIECES = (
    "the lamp is broken", "x < 3", "a > b", "<3", "<urgent>", "note:", "4 Jan 2027", "at 09:12", "04.01.27", "-",
    "bob@example.org", "Bob <bob@example.org>", "https://example.org/a?b=1", "+44 20 7946 0001", "&",
    "Bob wrote that", "from my iPhone",
    "the original message", "--", "лампа сломана", "灯坏了", "المصباح مكسور", "दीपक टूटा है", "👍",
)  # fmt: skip
LINES = (
    "Thanks <3", "It costs <5 EUR", "Budget\n>500 EUR\nis enough", "Order 17 is late", "yes please", "Reply by email",
    "Delivery on 4 Jan 2027 at 10:15", "Call me at +44 20 7946 0001", "PS: do not ring", "To: my office in Berlin",
    "Sent from my iPhone. Sorry, I cannot come.", "我的iPhone坏了", "请在星期五之前再寄一个。", "המנורה שבורה",
    "--- my reply to your message ---", "I see this:\n> npm install\n> exit 1", "Try it\n>>> 1 + 1\nand it prints 3",
    "2027-01-04 09:12:01 ERROR Timeout\n-- \n2027-01-04 09:12:02 INFO Retry 2",
    "The log:\n-- \n" + "worker 3 has stopped\n" * 30 + "That is all.",
)  # fmt: skip
sentences = st.sampled_from(LINES) | st.builds(
    "{} {}{}".format,
    st.sampled_from(("Please note", "On Monday we saw", "it says", "Order 17 has", "Привет, вот", "Am 4.1. kam es")),
    st.lists(st.sampled_from(PIECES), min_size=1, max_size=4).map(" ".join),
    st.sampled_from(("", ".", "?", ":", "!")),
)


def text(kind: str, body: str, subject: str = "Re: Your order", headers: str = "") -> str:
    headers += f"From: Ada Lovelace <ada@example.com>\nSubject: {subject}\nContent-Type: text/{kind}; charset=utf-8"
    mail = read_mail(parse(f"{headers}\n\n{body}".encode()))
    assert not re.search(r"[\x00-\x08\x0b-\x1f]", mail.text + mail.full_text)
    return mail.text


def filled(program: str, typed: dict[int, str]) -> str:
    """The template, with what was typed at the places with these numbers."""
    kind, template = TEMPLATES[program]
    first, *pieces = template.split("@@")
    form = (lambda words: f"<div>{html(words)}</div>") if kind == "html" else "{}\n".format
    return first + "".join((form(typed[at]) if at in typed else "") + piece for at, piece in enumerate(pieces))


@pytest.mark.medium
@pytest.mark.parametrize("program", TEMPLATES)
@settings(derandomize=True, database=None, deadline=None, max_examples=60)
@given(data=st.data())
def test_every_sentence_stays_wherever_it_is_typed(program: str, data: st.DataObject) -> None:
    kind, template = TEMPLATES[program]
    places = st.integers(0, template.count("@@") - 1)
    typed = data.draw(st.dictionaries(places, sentences, min_size=1, max_size=3))
    result = text(kind, filled(program, typed))
    assert [line for words in typed.values() for line in words.split("\n") if line.strip() not in result] == []


def vocabularies() -> list[list[str]]:
    """Returns the words and phrases of each rule. They are read from the rules, so a new rule is tested too."""
    phrase_lists = [sorted(phrases.LABELS)]
    for module in (attributions, boilerplate, phrases, replies, signatures):
        for name, value in vars(module).items():
            if name.isupper() and isinstance(source := getattr(value, "pattern", value), str):
                phrase_lists.append(re.findall(r"[^\W\d_]{2,}(?: [^\W\d_]+){0,5}", re.sub(r"\\\w", "|", source)))
    return [words for words in phrase_lists if words]


LOOKALIKES = (
    "This message reached the wrong recipient, who can now read the confidential prices that were agreed with your "
    "sales team last spring",
    "This email was scanned for viruses", "This email was scanned by Avast and has a virus",
    "WARNING: This email from outside has links nobody can click", "You don't often get email from a@example.org",
    "Check the environment before printing", "Please consider the environment before printing",
    "The mailing list needs\nbob@example.org", "You received this message because", "Sent from my iPhone",
    "Get Outlook for iOS", "Message du 04/01/27", "-- Reply above", "Disclaimer:", "Best regards",
)  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("program", TEMPLATES)
def test_sentences_in_the_words_of_the_rules_stay_at_every_position(program: str) -> None:
    kind, template = TEMPLATES[program]
    chance, rules = random.Random(program), vocabularies()
    for place in range(template.count("@@")):
        for opening in (*LOOKALIKES, *map(chance.choice, chance.sample(rules, 20))):
            drawn = [chance.choice(rule) for rule in chance.choices(rules, k=chance.choice((0, 2, 6, 20)))]
            drawn.insert(chance.randint(0, len(drawn)), chance.choice(("is what went wrong", "so send it again")))
            if opening == LOOKALIKES[0]:  # With "if you are not the recipient", it would be a real disclaimer.
                drawn = [phrase for phrase in drawn if not boilerplate._UNKNOWN_READER.search(phrase)]
            words = " ".join([opening[0].upper() + opening[1:], *drawn]) + chance.choice((".", "!", ""))
            typed = {0: "The lamp is broken.\n"} if chance.random() < 0.7 else {}
            typed[place] = typed.get(place, "") + chance.choice(("{}", "\n{}\n", "-" * 30 + "\n{}")).format(words)
            result = text(kind, filled(program, typed))
            assert all(line in result for line in words.split("\n")), typed


@pytest.mark.parametrize(
    "block",
    [
        f"{WROTE}\n> We have handed your parcel to the courier, who expects to deliver it by\nnoon today.\n> Shop",
        f"On Mon, 4 Jan 2027 Shop\n<{'shop' * 15}@example.com>\nwrote:\n> {OLD}",
        f"On Mon, Jan 4, Shop\n<shop@example.com>\nwrote:\n> {OLD}",
        f"On Jan 4, 2027,\nat 09:12,\nThe Shop <shop@example.com> wrote:\n> {OLD}",
        f"====\nMessage du : 04/01/2027 09:12\nDe : shop@example.com\nSujet : Your order\n\n{OLD}",
        f"Disclaimer:\n\n{DISCLAIMER}\n\nThis email has been scanned for viruses and malware, thanks to Acme.",
        f"Sent from my iPhone\n\n{DISCLAIMER}",
        f"{WROTE}\n> {OLD}\n\n{DISCLAIMER}\n\nPlease consider the environment before printing this email.",
    ],
)
def test_a_proven_cut_takes_its_whole_block(block: str) -> None:
    assert text("plain", f"The lamp is broken.\n\n{block}") == "The lamp is broken."


@pytest.mark.parametrize(
    "warning",
    [
        "CAUTION: This email has been sent from an external source. Do not click links.",
        "WARNING: This message originated outside of Acme. Use caution with attachments.",
        "ACHTUNG: Diese E-Mail stammt von einem externen Absender. Klicken Sie nicht auf Links.",
        "ATTENTION : Ce courriel provient de l'extérieur. Ne cliquez pas sur les liens.",
        "PRECAUCIÓN: Este correo electrónico se originó fuera de la empresa. No abra los adjuntos.",
        "LET OP: Deze e-mail is afkomstig van buiten de organisatie. Klik niet op links.",
    ],
)
def test_a_warning_that_states_the_origin_goes(warning: str) -> None:
    assert text("plain", f"{warning}\n\nThe lamp is broken.") == "The lamp is broken."


@pytest.mark.parametrize("program", TEMPLATES)
def test_the_quote_and_the_signature_go(program: str) -> None:
    result = text(TEMPLATES[program][0], filled(program, {0: "The lamp is broken."}))
    assert result.removesuffix("\n\nRegards,\nAda Lovelace") == "The lamp is broken."


@pytest.mark.medium
@pytest.mark.parametrize("program", TEMPLATES)
@pytest.mark.parametrize("prefix", ["", "FW: ", "I: ", "VS: ", "VL: ", "Redir.: ", "Továbbítás: ", "ΠΡΘ: ", "전달: "])
def test_a_mail_that_answers_nothing_keeps_what_it_quotes(program: str, prefix: str) -> None:
    headers = "In-Reply-To: <1@example.com>\n" if prefix else ""  # Outlook has this header in forwards too
    assert OLD in text(TEMPLATES[program][0], filled(program, {0: "Look at it."}), f"{prefix}Your order", headers)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("kind", "above"),
    [
        ("html", f'<img src="data:image/png;base64,{"QUJD" * 200_000}">'),
        ("html", f"<table>{'<tr><td><p><span>17</span></p></td></tr>' * 6000}</table>"),
        ("plain", "line\n" * 11_000),
    ],
    ids=["picture", "table", "log"],
)
def test_a_sentence_below_something_large_stays(kind: str, above: str) -> None:
    assert text(kind, f"Look:\n{above}Please cancel it.").endswith("Please cancel it.")


@pytest.mark.parametrize(
    "words",
    [
        f"It came.\n\nRegards,\n{SIGNATURE}\n\nWrong Size",
        f"It came.\n--\n{SIGNATURE}\nBitte Rückruf 0171 2345678",
        "It came.\n--\nCANCEL",
        "It came.\n\nThanks,\nAda Lovelace\nHauptstraße 5\n01067 Dresden",
        "It came.\n\nThanks,\nAda Lovelace\nPedido 4711\n+44 20 7946 0000",
        "Use this address.\n\nAda Lovelace\n12 Baker Street\n020 7946 0000",
        "Avast says that the file has a virus.",
        "The attachment in your email was scanned and has a virus",
        "Sent from my Berlin Office",
        "It is late.\n\n--------------------\nPlease remove me from the mailing list",
        "Which colour?\n--\nBlue",
        "I vote for\n--\nGrace Hopper",
        "Please call me back.\n\nAda\n0171 2345678",
        "It is broken.\n\nThanks,\nAda\n\nCC bob@example.org",
        "Hi,\n\nThis email was meant to be confidential, but you sent it to the wrong recipient, and now the whole "
        "department has seen the figures.",
        "Hello.\n\nThis email was scanned by our gateway and the attachment was removed.",
        "It is late.\n\nWe must set up the test environment before printing the labels.",
        "Our external email is down, so I cannot open the ticket.",
        "Warning: this email never reaches people outside our company.",
        "Attention: this message is for external partners only. Please do not open the file before Friday.\n\nAda",
        "Warning: this email looks like a scam from outside. Don't click the link.\n\nAda",
        "Achtung: Diese Mail geht auch an externe Kunden. Öffnen Sie die Preisliste erst am Montag.\n\nAda",
        "Hi Bob,\n\nThanks!\n\nThis message is confidential until the board has met. If you are not the right "
        "recipient for the contract, please pass it on to Carol.",
        f"Use this footer from now on.\n\n{DISCLAIMER}",
        f"Use this footer.\n\nDisclaimer\n\n{DISCLAIMER}\n\nIt is approved.",
        f"Your mails get a banner.\n\n{WARNING}",
        "The photo was\nsent from my iPhone",
        "Sent from my phone on Monday",
        "Sent from my phone, the invoice has a typo",
        "SENT FROM MY PHONE IT NEVER ARRIVES",
        "On 12 March at 10:15,",
        "From my phone",
        "It is late.\n-----\nBob wrote to you about it.\n-----\nPlease answer him.",
        "Original Message processed by david is all that it shows.",
        "Sent with Apple Pay",
        "发自小米的包裹还没到",
        "使用iPhone",
        "This email came from outside, and the attachments are missing.",
        "נשלח מה-iPhone אבל לא הגיע",
        "Merci.\nMessage du 12/01 : toujours pas de colis.",
        "Two things\n\n----- Reply to message 1 -----\nYes",
        "Hi\n--\nThe mailing list address news@example.org bounces",
        "I tried it.\n\nFrom: ada@example.com\nTo: bob@example.org\nDate: 4 Jan 2027 10:15\n\nWhy did it bounce?",
    ],
)
def test_words_that_resemble_what_programs_add_stay(words: str) -> None:
    assert text("plain", f"{words}\n\n{WROTE}\n> {OLD}\n") == words


@pytest.mark.parametrize(
    "words",
    ["Please refund me, thanks!", "Cancel my order thanks", "Send two, cheers", "Bitte stornieren, danke!"],
)
def test_a_request_that_ends_like_a_closing_stays(words: str) -> None:
    for program, (kind, template) in TEMPLATES.items():
        for place in range(1, template.count("@@")):
            assert words in text(kind, filled(program, {0: "It came.", place: words})), (program, place)
    assert words in text("plain", f"It came.\n--\n{words}\nAda")


@pytest.mark.parametrize("closing", ["Many thanks!", "Thanks and best regards,", "Mit freundlichen Grüßen"])
def test_a_closing_goes_with_its_signature(closing: str) -> None:
    assert text("plain", f"It came.\n\n-- \n{closing}\n{SIGNATURE}") == "It came."


@pytest.mark.parametrize(
    ("subject", "forwards"),
    [
        ("Ticket 12: FW: Your order", True),
        ("EXTERNAL - WG: Your order", True),
        ("Your order (fwd)", True),
        ("Fwd Re: Your order", True),
        ("(EXT) RE: Your order", False),
        ("URGENT: Re: Your order", False),
        ("Re^2: Your order", False),
        ("Re: Your order (Ticket: 12)", False),
    ],
)
def test_additions_to_a_subject_do_not_hide_its_prefix(subject: str, forwards: bool) -> None:
    result = text("plain", f"Look at it.\n\n{HEADER}\n\n{OLD}\n", subject, "In-Reply-To: <1@example.com>\n")
    assert (OLD in result) == forwards


@pytest.mark.parametrize(
    "below",
    [
        "-- \nAda Lovelace\nSoftware engineer\n📱 +44 20 7946 0000",
        f'04.01.2027, 09.12, "Shop" <shop@example.com>:\n\n{OLD}',
        f"On Mon, 04 Jan 2027 09:12:43 +0100 Shop <shop@example.com> wrote\n\n{OLD}",
    ],
)
def test_rarer_forms_of_signatures_and_introductions_go(below: str) -> None:
    assert text("plain", f"The lamp is broken.\n\n{below}") == "The lamp is broken."


@pytest.mark.parametrize(
    "added", ["发自我的华为手机", "נשלח מה-iPhone שלי", "ส่งจาก iPhone ของฉัน", "أُرسلت من الـ iPhone", "iPhoneから送信"]
)
def test_phone_signatures_in_scripts_without_case_are_removed(added: str) -> None:
    assert text("plain", f"Yes.\n\n{added}") == "Yes."


@pytest.mark.parametrize(
    ("above", "inside"),
    [
        ("Please find my responses below.", "Large"),
        ("Below are my answers.", "Large"),
        ("See below.", "Large"),
        ("Answers in CAPS", "LARGE"),
        ("Unten meine Antworten.", "Large"),
        ("Ответы ниже", "Large"),
        ("Thanks.", "[Ada] Large"),
        ("Thanks.", "Ada> Large"),
    ],
)
def test_words_in_an_old_mail_stay_if_the_person_points_to_them(above: str, inside: str) -> None:
    assert inside in text("plain", f"{above}\n\n{HEADER}\n\nWhich size?\n{inside}\nYour shop")


@pytest.mark.parametrize(
    "body",
    [
        "<!--[if !mso]><!--><div>Large</div><!--<![endif]-->",
        "<style><!-- p {margin: 0} </style><div>Large</div>",
        '<p>Size</p><blockquote style="border: none; margin: 0 0 0 40px">Large</blockquote>',
        '<p>Size</p><blockquote style="MARGIN-RIGHT: 0px" dir=ltr>Large</blockquote>',
        '<p>Size</p><blockquote style="margin-top: 0px; margin-bottom: 0px;">Large</blockquote>',
        "<blockquote>Large</blockquote>",
    ],
)
def test_text_near_comments_and_in_indented_paragraphs_stays(body: str) -> None:
    assert text("html", body).endswith("Large")


@pytest.mark.parametrize("program", HTML)
@pytest.mark.parametrize("above", ["", "It failed again."])
def test_a_quotation_at_the_end_of_the_answer_stays(program: str, above: str) -> None:
    quotation = "<blockquote>Paper jam</blockquote><br><blockquote>Toner low</blockquote>"
    body = HTML[program].replace("@@", f"<div>{above}</div>{quotation}", 1).replace("@@", "")
    assert text("html", body) == f"{above}\n> Paper jam\n\n> Toner low".strip()


@pytest.mark.parametrize(
    "quote", ["> 2 colours are in stock.\n> Your shop", "> 2. Which colour?", "> 2) Colour?", ">>> Older\n> Old"]
)
@pytest.mark.parametrize("below", ["", "\n\nBlue."])
def test_a_quote_goes_whatever_it_begins_with(quote: str, below: str) -> None:
    assert text("plain", f"{WROTE}\n> 1. Which size?\n\nLarge.\n\n{quote}{below}") == f"Large.{below}"


@pytest.mark.parametrize("words", [">500 EUR", ">= 3.11", ">$20", ">100 pieces\n>large ones"])
@pytest.mark.parametrize("gap", ["\n", "\n\n"])
@pytest.mark.parametrize("separator", ["", "------- Original Message -------\n"])
def test_a_comparison_that_touches_the_quote_stays(words: str, gap: str, separator: str) -> None:
    body = f"Here it is.\n\n{separator}{WROTE}\n> How much?{gap}{words}{gap}> Your shop"
    assert text("plain", body).startswith(f"Here it is.\n\n{words}")


def test_a_quoted_number_goes_if_the_client_quotes_without_a_space() -> None:
    assert text("plain", f"Yes.\n\n{WROTE}\n>It costs\n>500 EUR") == "Yes."


def test_a_typed_quotation_in_flowed_text_stays() -> None:
    body = f"{WROTE}\n> What does it show?\n\nAn error.\n\n > Paper \njam\n> Your shop\n"
    assert text("plain; format=flowed", body) == "An error.\n\n> Paper jam"


@pytest.mark.parametrize("words", ["1. Yes\n2. No", "1) Blue\n2) Large", "Date: 5 Jan 2027"])
def test_short_answers_stay_next_to_a_signature_or_a_header(words: str) -> None:
    for program, (kind, template) in TEMPLATES.items():
        for place in range(template.count("@@")):
            typed = {0: "It came."} | {place: f"It came.\n{words}" if place == 0 else words}
            result = text(kind, filled(program, typed))
            assert all(line in result for line in words.split("\n")), (program, place)


@pytest.mark.parametrize("below", [f"-- \n{SIGNATURE}", "Sent from my iPhone", DISCLAIMER])
def test_announced_and_tagged_answers_in_a_quote_stay_above_a_signature(below: str) -> None:
    assert "Large" in text("plain", f"See my answers below.\n\n{WROTE}\n> Which size? [Ada] Large\n\n{below}")


QUOTING = [program for program, (_, template) in TEMPLATES.items() if re.search(f"(> |cite.>){OLD}", template)]


@pytest.mark.parametrize("words", ["See below.", "Siehe unten.", "Can you see the logo in blue?"])
def test_pointing_below_does_not_keep_a_quote(words: str) -> None:
    assert len(QUOTING) >= 10
    for program in QUOTING:
        result = text(TEMPLATES[program][0], filled(program, {0: words}))
        assert words in result, program
        assert OLD not in result, program


@pytest.mark.parametrize(
    "words", ["My answer is below.", "Inline styles are the problem.", "See my comments in red.", "Hi Bob,", ""]
)
def test_a_quote_in_which_nothing_was_typed_goes(words: str) -> None:
    for program in QUOTING:
        result = text(TEMPLATES[program][0], filled(program, {0: words}))
        assert OLD not in result, program
        assert result == words or not words, program  # A signature may stay if it is the only text.


@pytest.mark.parametrize("words", ["Am 4.1. kam es x < 3", "Am 4.1. kam es <urgent>"])
def test_a_line_with_a_date_and_a_bracket_stays_above_an_attribution(words: str) -> None:
    assert text("plain", filled("Gnus, plain", {0: words})) == words


@pytest.mark.parametrize("markup", ['style="color: red"', 'color="#000000"', 'color="#888"', 'face="Arial"'])
def test_the_design_of_a_quoted_mail_is_no_answer(markup: str) -> None:
    quote = f'<blockquote type="cite"><font {markup}>{OLD}</font></blockquote>'
    above = f'<div><font color="red">My answer is below.</font></div><div>{html(WROTE)}</div>'
    assert text("html", above + quote) == "My answer is below."


@pytest.mark.parametrize(
    ("words", "announces"),
    [("Inline.", True), ("inline", True), ("Inline below, thanks", True), ("Inline styles are the problem.", False)],
)
def test_inline_announces_answers_in_an_unmarked_mail_only_on_its_own(words: str, announces: bool) -> None:
    assert (OLD in text("plain", f"{words}\n\n{HEADER}\n\n{OLD}\n")) == announces


def test_a_wish_to_see_something_keeps_no_earlier_mail() -> None:
    for program, (kind, _) in TEMPLATES.items():
        assert OLD not in text(kind, filled(program, {0: "I would like to see the logo in blue."})), program


@pytest.mark.parametrize("rest", ["", "\n> Your shop"])
def test_answers_between_and_below_quotes_stay_after_see_below(rest: str) -> None:
    body = f"See below.\n\n{WROTE}\n> Which size?\nLarge.\n> Which colour?\n\nBlue.\n{rest}"
    assert text("plain", body) == "See below.\n\nLarge.\n\nBlue."


@pytest.mark.parametrize("above", ["See inline.", "Please see below in red.", "See my changes below."])
def test_announced_answers_that_are_typed_into_a_blockquote_stay(above: str) -> None:
    quote = '<blockquote type="cite">Which size? <font color="red">Large</font></blockquote>'
    assert "Large" in text("html", f"<div>{above}</div><div>{html(WROTE)}</div>{quote}")


@pytest.mark.parametrize(
    ("line", "is_answer"),
    [
        ("[Ada Lovelace] Large", True),
        ("[Lovelace, Ada] Large", True),
        ("[AL] Large", True),
        ("Which size? [Ada] Large", True),
        ("[Bob] Large", False),
        ("[XL] Large", False),
        ("Ada: Large", False),  # Notifications repeat earlier comments in this way.
    ],
)
def test_an_answer_in_an_old_mail_stays_if_it_is_tagged_with_the_senders_name(line: str, is_answer: bool) -> None:
    assert ("Large" in text("plain", f"Thanks.\n\n{HEADER}\n\n{OLD}\n{line}\nYour shop")) == is_answer
