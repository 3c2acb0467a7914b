"""What is read from a mail. The way of a mail to the application is tested in the example chat."""

import pytest

from postroom.processors.inbound_mail.mail import ReceivedMail, read_mail
from postroom.processors.inbound_mail.mime import parse


def received(content: bytes, **headers: str) -> ReceivedMail:
    lines = [f"{name.replace('_', '-')}: {value}\n".encode() for name, value in headers.items()]
    return read_mail(parse(b"".join(lines) + b"\n" + content))


@pytest.mark.parametrize(
    ("label", "content", "text"),
    [
        ("iso-2022-jp", b"\x1b$B-!9b66\x1b(B", "①高橋"),
        ("iso-2022-jp", b"\x1b$B|b66\x1b(B 1\x1b(I1\x1b(B", "髙橋 1ｱ"),
        ("", b"\x1b$B-!\x1b(B", "①"),
        ("euc-jp", b"\xad\xa1\x8e\xb1", "①ｱ"),
        ("x-sjis", b"\x87\x40", "①"),
        ("gb2312", b"\xe9F", "镕"),
        ("ks_c_5601-1987", b"\x8cc", "똠"),
        ("windows-874", b"\xe1\xba\xba", "แบบ"),
        ("iso-8859-8-i", b"\xf9\xec\xe5\xed", "שלום"),
        ("latin5", b"\x93\xfd\x94", "“ı”"),
        ("iso-8859-1", b"\x80 5\x92", "€ 5’"),
        ("us-ascii", b"\xe9", "é"),
        ("utf-7", b"+AOk-", "é"),
        ("utf-8", b"\xe9", "é"),
        ("utf-8", b"\xc3\xa9\xe9", "é\ufffd"),
        ("iso-8859-1", "é".encode(), "é"),
        ("unknown-8bit", "é".encode(), "é"),
        ("", "é".encode(), "é"),
        ("", b"\xe9", "é"),
        ("unicode", b"yes!", "yes!"),
        ("zlib", b"\xe9", "é"),
    ],
)
def test_text_is_decoded_in_each_charset(label: str, content: bytes, text: str) -> None:
    assert received(content, Content_Type=f'text/plain; charset="{label}"' if label else "text/plain").text == text


def test_headers_without_encoding_have_the_charset_of_the_text() -> None:
    mail = parse(b"Subject: \xcf\xf0\xe8\xe2\xe5\xf2\nContent-Type: text/plain; charset=windows-1251\n\n")
    assert read_mail(mail).subject == "Привет"
    parts = (
        b"Content-Type: text/plain; charset=koi8-r\n\n\n--b\nContent-Type: image/png; name=\xc6\xcf\xd4\xcf.png\n\n"
    )
    (photo,) = received(b"--b\n" + parts, Content_Type="multipart/mixed; boundary=b").attachments
    assert photo.name == "фото.png"
    assert read_mail(parse("Subject: é 日 =?utf-8?q?=C3=A9?=\n\n".encode())).subject == "é 日 é"


def test_a_mail_that_is_not_divided_is_read() -> None:
    assert received(b"Thanks!", Content_Type="multipart/alternative; boundary=b").text == "Thanks!"


@pytest.mark.parametrize(
    ("sender", "address"),
    [
        ("Ada@example.com <ada@example.com>", "ada@example.com"),
        ("ada@example.com <eve@example.com>", ""),
        ("kate@example.com <\u212aate@example.com>", ""),  # the sign for Kelvin
        ("\u212aate@example.com", ""),
    ],
)
def test_a_name_that_is_an_address_does_not_confuse_the_sender(sender: str, address: str) -> None:
    assert received(b"", From=sender).sender == address


def test_the_application_sees_which_limit_was_reached() -> None:
    assert received(b"a" * 100_000).truncated == []
    assert received(b"a" * 100_001).truncated == ["full_text"]
    mail = received(b"a" * 500_001)
    assert (len(mail.text), mail.truncated) == (500_000, ["text", "full_text"])
    mail = received(b"--b\nContent-Type: image/png\n\nx\n" * 51, Content_Type="multipart/mixed; boundary=b")
    assert (len(mail.attachments), mail.truncated) == (50, ["attachments"])


@pytest.mark.parametrize(("typed", "attachments"), [("", 0), ("This is how it arrived.", 1)])
def test_a_picture_in_a_signature_stays_if_the_person_has_written_there(typed: str, attachments: int) -> None:
    html = f'<p>Hello.<div class="gmail_signature">{typed}<img src="cid:1"><br>Ada</div>'
    parts = f"--b\nContent-Type: text/html\n\n{html}\n--b\nContent-Type: image/png\nContent-ID: <1>\n\nx"
    mail = received(parts.encode(), From="ada@example.com", Content_Type="multipart/related; boundary=b")
    assert len(mail.attachments) == attachments


@pytest.mark.parametrize(
    ("subject", "refers", "answers"),
    [
        ("[Shop] AW: Lamp", False, True),
        ("EXT: Re[2]: Lamp", False, True),
        ("Lamp", True, True),
        ("Lamp", False, False),
        ("Fwd: Re: Lamp", True, False),
    ],
)
def test_only_an_answer_loses_its_quote(subject: str, refers: bool, answers: bool) -> None:
    headers = {"In_Reply_To": "<1@example.com>"} if refers else {}
    mail = received(b"Yes.<blockquote>old</blockquote>", Subject=subject, Content_Type="text/html", **headers)
    assert mail.text == ("Yes." if answers else "Yes.\n> old")
