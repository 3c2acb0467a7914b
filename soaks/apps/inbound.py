"""Receives mails in one process: the soak ``mail-in`` starts it, because it needs its own Django."""

import json
import random
import sys
import time
from collections.abc import Iterator
from typing import Any

import django
from django.conf import settings
from django.core.management import call_command

from .mails import answers

LARGEST = 10_200_000  # bytes

TOGETHER = 20
"""Damaged mails that are received before the workers run. None of them is slow if all together are fast."""

texts: list[str] = []


def receive(group: object, mail: Any) -> None:
    """What the application does with a mail."""
    texts.append(mail.text)


def main() -> None:
    """Prints the figures as JSON. The first argument is the number of damaged mails."""
    settings.configure(
        SECRET_KEY="soak",
        INSTALLED_APPS=[
            "django.contrib.auth",
            "django.contrib.contenttypes",
            "postroom.django",
            "postroom.processors.inbound_mail",
        ],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
        USE_TZ=True,
        INBOUND_MAIL={"auth.Group": f"{__name__}.receive"},
        INBOUND_MAIL_DOMAIN="reply.example.com",
    )
    django.setup()
    call_command("migrate", verbosity=0)
    from django.contrib.auth.models import Group

    from postroom.processors.inbound_mail.accept import accept
    from postroom.processors.inbound_mail.addresses import address_for
    from postroom.testing.room import open_room

    address = address_for(Group.objects.create(name="all"))
    mails = list(answers())
    lost, refused, slowest = 0, 0, 0.0
    chance = random.Random(17)
    with open_room() as room:
        for _, mail, _ in mails:
            accept("bob@example.com", [address], mail)
        room.drain()
    wrong = [name for (name, _, expected), text in zip(mails, texts, strict=True) if text != expected]
    for first in range(0, int(sys.argv[1]), TOGETHER):
        some = [damaged(chance, chance.choice(mails)[1], chance.choice(mails)[1]) for _ in range(TOGETHER)]
        started = time.process_time()  # not the wall clock: other programs use this machine too
        with open_room() as room:  # it keeps all events, so each lot gets its own
            for number, mail in enumerate(some, first):
                (reply,) = accept("bob@example.com", [address], b"Message-ID: <%d>\n" % number + mail)
                refused += not reply.startswith("250")
            lost += room.drain(raises=False).buried
        slowest = max(slowest, time.process_time() - started)
    for mail in large() if int(sys.argv[1]) >= 10_000 else ():
        started = time.process_time()
        with open_room() as room:
            accept("bob@example.com", [address], mail)
            lost += room.drain(raises=False).buried
        slowest = max(slowest, time.process_time() - started)
    figures = {"mails": len(mails), "wrong": wrong, "lost": lost, "refused": refused, "slowest": slowest}
    print(json.dumps(figures))


def large() -> Iterator[bytes]:
    """Mails of the largest size, which consist of what is slow to read."""
    html = b"Content-Type: text/html\n\n"
    for piece in (*PIECES, *PHRASES):
        for head in (html, b"Subject: Re: x\n\n"):
            yield head + piece * ((LARGEST - len(head)) // len(piece))
    part = b"\n--b\n" + html + b"<div>" * 8000
    yield b"Content-Type: multipart/mixed; boundary=b\n\n" + part * 240


def damaged(chance: random.Random, mail: bytes, other: bytes) -> bytes:
    """The mail with one to six faults."""
    data = bytearray(mail)
    for _ in range(chance.randint(1, 6)):
        start = chance.randrange(len(data) + 1)
        end = min(len(data), start + chance.choice((1, 1, 10, 100, 1000)))
        kind = chance.randrange(7)
        if kind == 0:
            data[start:end] = chance.randbytes(end - start)
        elif kind == 1:
            del data[start:end]
        elif kind == 2:
            data[start:start] = data[start:end] * chance.choice((1, 2, 50))
        elif kind == 3:
            data[start:start] = other[chance.randrange(len(other)) :]
        elif kind == 4:
            data[start:start] = chance.choice((*PIECES, *PHRASES)) * chance.choice((1, 3, 1000))
        elif kind == 5:
            old, new = chance.sample(WORDS, 2)
            data = data.replace(old, new)
        else:
            del data[start:]
    return bytes(data)


PIECES = (
    b"\n", b"\n\n", b">", b"<", b"<div>", b"<blockquote>", b"&#", b"\x00", b"\xff", b"=?utf-8?b?", b";", b'"', b"(",
    b":\n",
)  # fmt: skip
PHRASES = (
    b"a:\n", b"From: a\n", b"From: a@b.c Date: 1 2 3 4 ",
    b"On 1 2026 1:02 a@b.c wrote:\n", b"On a a a ", b"a <b@c\n> wrote:\n",
    b"---- Original message ----\n", b"---- Forwarded message ----\n", b"--\n", b"-- \n", b"---\nAda\n", b"- ", b"_",
    b"Regards,\nAda\n0171 1234567\n", b"sent from my iPhone ", b"Sent from my iPhone\n", b"> http://a\nb\n", b">1\n",
    b"confidential recipient mail\n", b"this message from outside ", b"On 1,\n<a@b.c>\nwrote:\n", b"if you not\n",
)  # fmt: skip
"""What the rules for quotes and signatures look for."""

WORDS = (
    b"utf-8", b"us-ascii", b"utf-7", b"utf-16", b"punycode", b"zlib", b"base64", b"quoted-printable", b"text/plain",
    b"text/html", b"multipart/alternative", b"multipart/report", b"message/rfc822",
    b"boundary", b"charset", b"filename*0*",
)  # fmt: skip
