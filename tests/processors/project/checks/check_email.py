"""Mails through the queue ``email``, to a real SMTP server."""

import contextlib
import logging
import random
import re
import socket
import time
from collections import Counter
from collections.abc import Iterator
from copy import deepcopy
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from email import message_from_bytes
from email.errors import MessageError
from email.mime.image import MIMEImage
from pathlib import Path
from smtplib import SMTPAuthenticationError, SMTPDataError
from typing import Any
from uuid import uuid4

import msgspec
import pytest
from django.core import mail
from django.core.mail import EmailMessage, EmailMultiAlternatives
from django.core.mail.backends.smtp import EmailBackend as SMTPBackend
from django.db import IntegrityError, transaction
from django.test import Client
from django.utils import timezone
from django.utils.log import AdminEmailHandler
from django.utils.safestring import SafeString

from postroom import Retry, job
from postroom.base.policy.retry import backoff
from postroom.errors import WrongPayload
from postroom.operate.events.calls import describe_call
from postroom.operate.events.dead import PREVIEW_SIZE
from postroom.processors import mailings
from postroom.processors.email import connections, keep, mail_refused, mail_sent, notifications
from postroom.processors.email.checks import check_backends
from postroom.processors.email.keep import expired
from postroom.processors.email.mailer import Mailer
from postroom.processors.email.message import QueuedMessage
from postroom.processors.email.models import StoredMail, Unsubscribed
from postroom.processors.email.queues import Mail, OutgoingAttachment, bulk_emails, emails
from postroom.processors.email.smtp import render_for_smtp
from postroom.processors.email.throttle import Throttle
from testbed.mail_api import MailApi, Reply
from testbed.postfix import postfix
from testbed.rabbit import free_ports
from testbed.smtp import CUT, QUOTA_EXCEEDED, SILENT, MailServer
from testbed.waiting import eventually
from tests.cleaning import delete_expired_rows

PIXEL = b"GIF89a\x01\x00\x01\x00\x80\x00\x00\xff\xff\xff\x00\x00\x00"
FIXED = {"Message-ID": "<1@example.com>", "Date": "Thu, 17 Dec 2026 12:00:00 +0000"}
SMTP = "django.core.mail.backends.smtp.EmailBackend"
TOO_MANY_ERRORS = "421 4.7.0 Error: too many errors"


@pytest.fixture(autouse=True)
def _queued(postroom: Any, settings: Any, db: None) -> None:
    settings.EMAIL_BACKEND = "postroom.processors.email.EmailBackend"
    mailings.end_mailing()  # Otherwise the mails of consecutive tests would form one.


def use_mailers(settings: Any, mailers: dict[str, Any]) -> None:
    """Django allows no older settings beside MAILERS."""
    del settings.EMAIL_BACKEND
    del settings.EMAIL_HOST
    settings.MAILERS = mailers


@pytest.fixture
def server(settings: Any) -> Iterator[MailServer]:
    with MailServer() as server:
        settings.EMAIL_PORT = server.port
        yield server


@pytest.fixture
def told() -> Iterator[list[tuple[str, str]]]:
    """What the signals say."""
    calls = []

    def sent(recipient: str, **more: str) -> None:
        calls.append((recipient, "sent"))

    def refused(recipient: str, reason: str, **more: str) -> None:
        calls.append((recipient, reason))

    mail_sent.connect(sent)
    mail_refused.connect(refused)
    yield calls
    mail_sent.disconnect(sent)
    mail_refused.disconnect(refused)


def rich() -> EmailMultiAlternatives:
    """A mail with all that mails can have."""
    message = EmailMultiAlternatives(
        "Grüße, and a subject that is so long that it must be folded into several lines of the header",
        "Hello\n.\n.a line with a dot\nÜnal\n",
        "Ünal <sender@example.com>",
        to=["Ada Lovelace <ada@example.com>", "bob@bücher.example"],
        cc=["cc@example.com"],
        bcc=["bcc@example.com"],
        reply_to=["answers@example.com"],
        headers=FIXED | {"X-Own": "value"},
    )
    message.attach_alternative('<p>Hello</p><img src="cid:pixel">', "text/html")
    image = MIMEImage(PIXEL)
    image["Content-ID"] = "<pixel>"
    image["Content-Disposition"] = 'inline; filename="pixel.gif"'
    message.attach(image)
    message.attach("café.pdf", b"%PDF\r\n\x00\xff", "application/pdf")
    message.attach("notes.txt", "Größe\n", "text/plain")
    return message


def test_the_same_bytes_arrive(server: MailServer, postroom: Any, settings: Any) -> None:
    settings.EMAIL_BACKEND = SMTP
    random.seed(7)  # for the boundaries between a mail's parts
    rich().send()
    settings.EMAIL_BACKEND = "postroom.processors.email.EmailBackend"
    random.seed(7)
    assert rich().send() == 1
    assert len(server.received) == 1
    assert postroom.drain().done == 1
    directly, queued = server.received
    assert (queued.sender, queued.recipients, queued.content) == (
        directly.sender,
        directly.recipients,
        directly.content,
    )
    assert queued.recipients == ["ada@example.com", "bob@xn--bcher-kva.example", "cc@example.com", "bcc@example.com"]
    assert b"bcc@" not in queued.content


def test_many_mails_take_one_session(server: MailServer, postroom: Any) -> None:
    for number in range(5):
        mail.send_mail("Hi", "", None, [f"{number}@example.com"])
    postroom.drain()
    assert len(server.received) == 5
    assert server.sessions == 1


class StrictServer(MailServer):
    """Counts what Exim limits: the mails of each session, and NOOP."""

    def __init__(self):
        super().__init__()
        self.mails_by_session = Counter()
        self.noops = 0

    async def handle_DATA(self, server, session, envelope):  # noqa: N802
        self.mails_by_session[session] += 1
        return await super().handle_DATA(server, session, envelope)

    async def handle_NOOP(self, *arguments):  # noqa: N802
        self.noops += 1
        return "250 OK"


@pytest.mark.parametrize("backend", [SMTP, f"{__name__}.OverridingBackend"])
def test_a_session_keeps_to_the_defaults_of_exim(postroom, settings, backend):
    settings.EMAIL_QUEUE_BACKEND = backend
    with StrictServer() as server:
        settings.EMAIL_PORT = server.port
        send_in_a_loop(25)
        assert postroom.drain().done == 25
    assert list(server.mails_by_session.values()) == [10, 10, 5]
    assert server.noops == 0


def test_mails_that_are_sent_together_delay_no_single_mail(postroom: Any) -> None:
    def invite(number: int) -> None:
        mail.get_connection().send_messages([EmailMessage("Hi", to=[f"{n}@example.com"]) for n in range(number)])

    invite(11)
    invite(10)
    assert (len(postroom.published(bulk_emails)), len(postroom.published(emails))) == (11, 10)


@pytest.mark.slow
def test_postfix_delivers_invitations(server: MailServer, postroom: Any, settings: Any) -> None:
    number = 120
    (port,) = free_ports(1)
    with postfix(port, f"relayhost = [127.0.0.1]:{server.port}\n") as log:
        settings.EMAIL_PORT = port
        guests = [f"guest{n}@example.com" for n in range(number)]
        mail.get_connection().send_messages([EmailMessage("Grüße", "Kommt!", to=[guest]) for guest in guests])
        assert postroom.drain().done == number
        eventually(lambda: len(server.received) >= number, log.read_text)
    assert sorted(each.recipients[0] for each in server.received) == sorted(guests)
    assert {each.header("Subject") for each in server.received} == {"Grüße"}


@pytest.mark.medium
def test_a_large_mail_is_stored_in_the_transaction(server: MailServer, postroom: Any, settings: Any) -> None:
    def send(to: str) -> None:
        message = EmailMessage("Invoice", "", None, [to])
        message.attach("invoice.pdf", b"%PDF" * (1 << 18), "application/pdf")
        message.send()

    with transaction.atomic():
        send("nobody@example.com")
        transaction.set_rollback(True)
    assert not StoredMail.objects.exists()
    send("ada@example.com")
    (event,) = postroom.published(emails)
    assert (event.stored, event.subject, event.to) == (StoredMail.objects.get().pk, "Invoice", ["ada@example.com"])
    assert postroom.drain().done == 1
    (received,) = server.received
    assert received.recipients == ["ada@example.com"]
    assert len(received.content) > 1 << 20
    assert bytes(StoredMail.objects.get().content) == b""
    StoredMail.objects.update(created=timezone.now() - timedelta(hours=2))
    settings.EMAIL_QUEUE_KEEP = 3600
    delete_expired_rows(expired)
    assert not StoredMail.objects.exists()


def test_later_and_never(server: MailServer, postroom: Any, told: list[tuple[str, str]]) -> None:
    """4xx and lost connections are tried again, with the same Message-ID. 5xx is final, with the server's words."""
    failures = {"busy": ["450 4.2.1 later", "421 closing"], "cut": [CUT], "gone": ["550 5.1.1 no such mailbox"]}

    def fault(stage: str, envelope: Any) -> str:
        left = failures.get(envelope.rcpt_tos[0].partition("@")[0]) if stage in ("RCPT", "sent") else None
        return left.pop(0) if left and (stage == "sent") == (left[0] == CUT) else ""

    server.fault = fault
    for name in ("busy", "cut", "gone", "ada"):
        mail.send_mail("Hi", "", None, [f"{name}@example.com"])
    drained = postroom.drain(raises=False)
    assert (drained.done, drained.retried, drained.buried) == (3, 2, 1)
    assert drained.failed == 0, "neither a busy mailbox nor a lost connection is a failure of the queue"
    ids: dict[str, list[str]] = {}
    for received in server.received:
        ids.setdefault(received.recipients[0], []).append(received.header("Message-ID"))
    assert {address: len(found) for address, found in ids.items()} == {
        "ada@example.com": 1,
        "busy@example.com": 1,
        "cut@example.com": 2,  # the server had accepted it when the connection was cut
    }
    assert len(set(ids["cut@example.com"])) == 1
    assert sorted(told) == [
        ("ada@example.com", "sent"),
        ("busy@example.com", "sent"),
        ("cut@example.com", "sent"),
        ("gone@example.com", "the mail server refused it: 550 5.1.1 no such mailbox"),
    ]


def test_an_error_names_the_server_that_is_away(postroom: Any, settings: Any) -> None:
    with socket.socket() as silent:  # it does not listen
        silent.bind(("127.0.0.1", 0))
        settings.EMAIL_PORT = silent.getsockname()[1]
        mail.send_mail("Hi", "", None, ["ada@example.com"])
        with pytest.raises(ConnectionRefusedError, match=f"Connection refused: '127.0.0.1:{settings.EMAIL_PORT}'"):
            postroom.drain()


@pytest.mark.medium
def test_a_refused_recipient_does_not_affect_the_others(
    server: MailServer, postroom: Any, told: list[tuple[str, str]]
) -> None:
    """Who is refused does not keep the mail from the others, and nobody gets it twice."""
    busy = ["451 greylisted"]

    def fault(stage: str, envelope: Any) -> str:
        if stage != "RCPT":
            return ""
        name = envelope.rcpt_tos[-1].partition("@")[0]
        return "550 unknown" if name == "gone" else busy.pop() if name == "busy" and busy else ""

    server.fault = fault
    mail.send_mail("Hi", "x" * 1_100_000, None, ["ada@example.com", "gone@example.com", "busy@example.com"])
    drained = postroom.drain(raises=False)
    assert (drained.done, drained.buried) == (2, 1)
    assert [received.recipients for received in server.received] == [["ada@example.com"], ["busy@example.com"]]
    assert dict(told)["gone@example.com"] == "the mail server refused it: 550 unknown"
    assert len(told) == 3


@pytest.mark.parametrize("backend", [SMTP, f"{__name__}.OverridingBackend"])
@pytest.mark.parametrize("field", ["to", "bcc"])
@pytest.mark.parametrize("typo", ["bob@example..com", "bob@", "Bob <bob@example..com>"])
def test_a_malformed_address_costs_the_others_nothing(server, postroom, settings, told, backend, field, typo):
    settings.EMAIL_QUEUE_BACKEND = backend
    EmailMessage("Minutes", **{field: ["ada@example.com", typo, "eve@example.com"]}).send()
    drained = postroom.drain(raises=False)
    assert (drained.failed, drained.buried) == (0, 1)
    assert [received.recipients for received in server.received] == [["ada@example.com", "eve@example.com"]]
    assert told[:2] == [("ada@example.com", "sent"), ("eve@example.com", "sent")]
    assert ["malformed" in reason for _, reason in told[2:]] == [True]


def test_a_malformed_address_costs_the_others_nothing_with_an_api(postmark, postroom, told):
    mail.send_mail("Hi", "", None, ["ada@example.com", "bob.example.com@"])
    assert postroom.drain(raises=False).buried == 1
    assert postmark.requests == 1
    assert [reason == "sent" for _, reason in told] == [True, False]


@pytest.mark.parametrize("backend", [SMTP, f"{__name__}.OverridingBackend"])
@pytest.mark.parametrize(
    ("ending", "last"),
    [(TOO_MANY_ERRORS, []), (TOO_MANY_ERRORS, ["eve@example.com"]), (CUT, ["eve@example.com"])],
    ids=["421 at DATA", "421 at RCPT", "cut at RCPT"],
)
def test_a_session_that_ends_after_refusals_loses_no_recipient(server, postroom, settings, backend, ending, last):
    settings.EMAIL_QUEUE_BACKEND = backend

    def fault(stage, envelope):
        if getattr(envelope, "errors", 0) == 2:
            return ending
        if stage == "RCPT" and envelope.rcpt_tos[-1].startswith("gone"):
            envelope.errors = getattr(envelope, "errors", 0) + 1
            return "550 5.1.1 unknown"
        return ""

    server.fault = fault
    mail.send_mail("Hi", "", None, ["ada@example.com", "gone1@example.com", "gone2@example.com", *last])
    drained = postroom.drain(raises=False)
    assert (drained.failed, drained.buried) == (0, 2)
    assert [received.recipients for received in server.received] == [[to] for to in ("ada@example.com", *last)]


@pytest.mark.slow
def test_postfix_delivers_to_the_known_half_of_a_list(server, postroom, settings, told):
    known = [f"known{number}@example.com" for number in range(25)]
    unknown = [f"gone{number}@example.org" for number in range(25)]
    (port,) = free_ports(1)
    options = (
        f"relayhost = [127.0.0.1]:{server.port}\n"
        "smtpd_recipient_restrictions = check_recipient_access inline:{ {example.org = 550 5.1.1 User unknown} }\n"
    )
    with postfix(port, options) as log:
        settings.EMAIL_PORT = port
        EmailMessage("Minutes", bcc=[to for pair in zip(known, unknown, strict=True) for to in pair]).send()
        drained = postroom.drain(raises=False)
        assert (drained.failed, drained.buried) == (0, 25)
        eventually(lambda: sum(len(each.recipients) for each in server.received) >= 25, log.read_text)
        assert "too many errors" not in log.read_text()
    assert sorted(to for each in server.received for to in each.recipients) == sorted(known)
    assert sorted(to for to, reason in told if reason != "sent") == sorted(unknown)


def test_a_server_that_wants_a_login_refuses_no_mail(
    server: MailServer, postroom: Any, told: list[tuple[str, str]], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Somebody must correct the settings. Only when the attempts are used up, the mail is given up."""
    monkeypatch.setattr(emails, "max_attempts", 3)
    server.fault = lambda stage, envelope: "530 5.7.0 authentication required"
    mail.send_mail("Hi", "", None, ["ada@example.com"])
    drained = postroom.drain(raises=False)
    assert (drained.failed, drained.buried) == (2, 1)
    reason = "it has waited too long for its mailer: SMTPSenderRefused: 530 5.7.0 authentication required"
    assert told == [("ada@example.com", reason)]


@pytest.mark.medium
def test_the_rate_has_a_limit(server: MailServer, postroom: Any, settings: Any) -> None:
    settings.EMAIL_QUEUE_RATE = 20
    mail.get_connection().send_messages([EmailMessage("Hi", to=[f"{n}@example.com"]) for n in range(11)])
    started = time.monotonic()
    assert postroom.drain().done == 11
    assert time.monotonic() - started >= 0.5


def test_other_backends_get_the_whole_message(postroom: Any, settings: Any) -> None:
    settings.EMAIL_QUEUE_BACKEND = "django.core.mail.backends.locmem.EmailBackend"
    original = rich()
    original.tags = ["invoice"]  # type: ignore[attr-defined] # as mail providers' backends know it
    original.send()
    assert postroom.drain().done == 1
    (sent_mail,) = mail.outbox
    assert isinstance(sent_mail, EmailMultiAlternatives)
    for name in ("subject", "body", "from_email", "to", "cc", "bcc", "reply_to", "extra_headers", "tags"):
        assert getattr(sent_mail, name) == getattr(original, name), name
    assert [tuple(each) for each in sent_mail.alternatives] == [tuple(each) for each in original.alternatives]
    image, pdf, notes = sent_mail.attachments
    assert image["Content-ID"] == "<pixel>"
    assert image.get_payload(decode=True) == PIXEL
    assert [tuple(pdf), tuple(notes)] == [tuple(each) for each in original.attachments[1:]]
    assert sent_mail.message()["Message-ID"] == "<1@example.com>"


def test_a_deleted_file_does_not_swallow_the_next_mail(postroom: Any, settings: Any, tmp_path: Path) -> None:
    settings.EMAIL_QUEUE_BACKEND = "django.core.mail.backends.filebased.EmailBackend"
    settings.EMAIL_FILE_PATH = tmp_path
    contents = []

    def delete(**more: Any) -> None:
        (file,) = tmp_path.iterdir()
        contents.append(file.read_text())
        file.unlink()

    mail_sent.connect(delete)
    try:
        for subject in ("first", "second"):
            mail.send_mail(subject, "", None, ["ada@example.com"])
        assert postroom.drain().done == 2
    finally:
        mail_sent.disconnect(delete)
    assert ["first" in contents[0], "second" in contents[1]] == [True, True]


UNSET = type("UNSET", (), {})


class Status:
    """Where a provider's backend writes its answer."""


class ProviderMessage(EmailMultiAlternatives):
    """As packages of mail providers write such classes."""

    content_subtype = "html"
    track_opens = True

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        for name in ("send_at", "metadata", "merge_data", "tags", "template_id"):
            setattr(self, name, kwargs.pop(name, UNSET))
        self.answer = Status()
        super().__init__(*args, **kwargs)


class Invoice(ProviderMessage):
    """One that cannot be made without arguments."""

    def __init__(self, customer: str) -> None:
        super().__init__("Invoice", customer, to=["ada@example.com"])

    @property
    def customer(self) -> object:
        return object()


class PageMessage(EmailMultiAlternatives):
    """Packages that render mails from templates keep the request."""

    def __init__(self, request: Any = None) -> None:
        super().__init__("Page", to=["ada@example.com"])
        self.request = request


SEND_AT = datetime(2027, 3, 1, 7, 30, tzinfo=UTC)


def test_attributes_for_a_mail_provider_arrive_as_they_were(postroom: Any, settings: Any) -> None:
    settings.EMAIL_QUEUE_BACKEND = "django.core.mail.backends.locmem.EmailBackend"
    given = {
        "send_at": SEND_AT,
        "metadata": {"order": 7, "total": Decimal("7.10"), "day": SEND_AT.date(), "key": uuid4()},
        "merge_data": {"ada@example.com": {"name": SafeString("Ada"), "places": ("a", "b"), "!": {1: None}}},
        "tags": {"invoice", "march"},
    }
    original = ProviderMessage("Hi", to=["ada@example.com"], headers={"X-Number": 7}, **given)
    original.from_email = original.subject = None  # type: ignore[assignment] # a template has them
    original.attach_alternative(b"BEGIN:VCALENDAR", "application/ics")
    original.esp_extra = {"timeout": timedelta(seconds=1.5), "raw": b"\xff"}  # type: ignore[attr-defined]
    original.send()
    Invoice("Ada").send()
    PageMessage(Status()).send()
    assert postroom.drain().done == 3
    first_mail, invoice, _ = mail.outbox
    for name in (*given, "esp_extra", "from_email", "subject", "extra_headers", "alternatives"):
        assert getattr(first_mail, name) == getattr(original, name), name
    assert (first_mail.content_subtype, first_mail.track_opens) == ("html", True)  # type: ignore[attr-defined]
    assert not hasattr(first_mail, "template_id")
    assert not hasattr(first_mail, "answer")
    assert invoice.body == "Ada"


def test_an_attribute_that_cannot_travel_is_refused(postroom: Any, settings: Any) -> None:
    message = EmailMessage("Hi", to=["ada@example.com"])
    message.customer = Status()  # type: ignore[attr-defined]
    message.send()  # SMTP needs no such attributes
    settings.EMAIL_QUEUE_BACKEND = "django.core.mail.backends.locmem.EmailBackend"
    with pytest.raises(WrongPayload, match="'customer' has an object of the type Status: use text, numbers"):
        message.send()
    assert len(postroom.published(emails)) == 1


class SignedMessage(EmailMessage):
    """Writes the mail in its own way."""

    def message(self, **kwargs: Any) -> Any:
        written = super().message(**kwargs)
        written["Signature"] = "Ada"
        return written


class OwnBackend(SMTPBackend):
    """Sends in its own way."""

    def open(self) -> None:
        pass

    def send_messages(self, messages: Any) -> int:
        mail.outbox.extend(messages)
        return len(messages)


class InheritingBackend(SMTPBackend):
    pass


class OverridingBackend(SMTPBackend):
    def send_messages(self, messages: Any) -> int:
        return super().send_messages(messages)


@pytest.mark.parametrize("backend", ["InheritingBackend", "OverridingBackend"])
@pytest.mark.parametrize("others", [["ada@example.com"], []])
def test_a_subclass_reports_each_refused_recipient(server, postroom, settings, told, backend, others):
    """Django's ``send_messages`` does not say which recipients were refused."""
    settings.EMAIL_QUEUE_BACKEND = f"{__name__}.{backend}"
    answers = {"gone@example.com": iter(["550 unknown"] * 2), "busy@example.com": iter(["451 greylisted"] * 2)}
    server.fault = lambda stage, mail: next(answers.get(mail.rcpt_tos[-1], iter(())), "") if stage == "RCPT" else ""
    mail.send_mail("Hi", "", None, [*others, "Gone <gone@example.com>", "busy@example.com"])
    assert postroom.drain(raises=False).buried == 1
    accepted = [*others, "busy@example.com"]
    assert [received.recipients for received in server.received] == [[address] for address in accepted]
    assert dict(told) == dict.fromkeys(accepted, "sent") | {
        "gone@example.com": "the mail server refused it: 550 unknown"
    }
    assert len(told) == len(accepted) + 1


@pytest.mark.parametrize("backend", [SMTP, f"{__name__}.OverridingBackend"])
@pytest.mark.parametrize("fault", [CUT, "421 4.7.0 too many messages, closing"])
def test_a_lost_connection_is_opened_again_at_no_cost(server, postroom, settings, backend, fault):
    settings.EMAIL_QUEUE_BACKEND = backend
    faults = iter(["", fault])
    server.fault = lambda stage, mail: next(faults, "") if stage == "MAIL" else ""
    for number in range(3):
        mail.send_mail("Hi", "", None, [f"{number}@example.com"])
    assert postroom.drain().done == 3
    assert (len(server.received), server.sessions) == (3, 2)


@pytest.mark.parametrize(("reply", "failed"), [("452 4.2.2 The mailbox is full", 0), ("451 4.3.0 Lookup failed", 3)])
def test_a_deferred_mail_is_given_up_with_the_words_of_the_server(server, postroom, monkeypatch, told, reply, failed):
    monkeypatch.setattr(emails, "max_attempts", 3)
    server.fault = lambda stage, mail: reply if stage == "RCPT" else ""
    mail.send_mail("Hi", "", None, ["ada@example.com"])
    drained = postroom.drain(raises=False)
    assert (drained.failed, drained.buried) == (failed, 1)
    assert told == [("ada@example.com", reply)]


def test_a_mail_that_breaks_each_connection_holds_up_no_other(server, postroom, monkeypatch, told):
    monkeypatch.setattr(emails, "max_attempts", 5)
    server.fault = lambda stage, mail: CUT if stage == "RCPT" and mail.rcpt_tos == ["odd@example.com"] else ""
    for name in ("ada", "odd", "bob"):
        mail.send_mail("Hi", "", None, [f"{name}@example.com"])
    drained = postroom.drain(raises=False)
    assert (drained.done, drained.failed, drained.buried) == (2, 5, 1)
    assert told[2] == ("odd@example.com", "Connection unexpectedly closed")


@pytest.mark.parametrize("backend", [SMTP, pytest.param(f"{__name__}.OverridingBackend", marks=pytest.mark.medium)])
def test_a_slow_server_gets_a_mail_once(server, postroom, settings, backend):
    settings.EMAIL_QUEUE_BACKEND = backend
    settings.EMAIL_TIMEOUT = 0.4
    server.seconds_per_mail = 0.6
    mail.send_mail("Your invoice", "", None, ["ada@example.com"])
    assert postroom.drain(raises=False).done == 1
    assert len(server.received) == 1


@pytest.mark.medium
def test_the_timeout_of_the_settings_applies_again_after_a_confirmation(server, postroom, settings):
    settings.EMAIL_TIMEOUT = 0.5
    faults = iter(["", SILENT])
    server.fault = lambda stage, mail: next(faults, "") if stage == "MAIL" else ""
    send_in_a_loop(2)
    assert postroom.drain(raises=False).done == 2


@pytest.mark.parametrize("fault", [CUT, "no code", pytest.param(SILENT, marks=pytest.mark.slow)])
def test_an_unconfirmed_mail_is_sent_three_times_and_never_at_once(
    server, postroom, settings, monkeypatch, told, fault
):
    """It goes over a connection that is already open, and the server refuses one of its recipients."""
    if fault == SILENT:
        settings.EMAIL_TIMEOUT = 2
        monkeypatch.setattr(connections, "CONFIRMATION_TIMEOUT", 2)
    faults = {("RCPT", "gone@example.com"): "550 5.1.1 unknown", ("sent", "bob@example.com"): fault}
    server.fault = lambda stage, mail: faults.get((stage, *mail.rcpt_tos[-1:]), "")
    mail.send_mail("Welcome", "", None, ["ada@example.com"])
    mail.send_mail("Your invoice", "", None, ["bob@example.com", "gone@example.com"])
    drained = postroom.drain(raises=False)
    assert (drained.done, drained.retried, drained.buried) == (1, 2, 1)
    assert [received.header("Subject") for received in server.received].count("Your invoice") == 3
    assert "may have delivered it" in dict(told)["bob@example.com"]


def test_deferrals_do_not_count_as_unconfirmed_sends(server, postroom):
    deferrals = ["451 4.2.0 greylisted"] * 3
    server.fault = lambda stage, mail: deferrals.pop() if stage == "RCPT" and deferrals else CUT * (stage == "sent")
    mail.send_mail("Your invoice", "", None, ["bob@example.com"])
    assert postroom.drain(raises=False).buried == 1
    assert len(server.received) == 3


def test_a_server_that_confirms_no_mail_pauses_the_mailer(server, postroom, caplog):
    server.fault = lambda stage, mail: CUT if stage == "sent" and len(server.received) <= 3 else ""
    send_in_a_loop(3)
    postroom.drain(raises=False)
    assert "a mailer's mails wait" in caplog.text


def test_a_mail_is_not_begun_if_its_time_limit_could_end_it(server, monkeypatch):
    monkeypatch.setattr("postroom.processors.email.mailer.MAX_TURN_WAIT", -1.0)
    with pytest.raises(Retry, match="waited too long for a connection"):
        Mailer("", Throttle()).send(Mail("<1@example.com>", to=["ada@example.com"]), "1", 0.0)
    assert server.sessions == 0


@pytest.fixture
def postmark(settings):
    with MailApi() as api:
        settings.EMAIL_QUEUE_BACKEND = "anymail.backends.postmark.EmailBackend"
        settings.ANYMAIL = api.anymail_settings()
        yield api


INACTIVE = "Found inactive addresses: gone@example.com.\nInactive recipients have bounced before."


@pytest.mark.parametrize("address", ["gone@example.com", "gone.example.com"])
def test_anymails_refusal_is_a_dead_letter_at_once(postmark, postroom, told, address):
    postmark.standing_reply = Reply(422, {"ErrorCode": 406, "Message": INACTIVE})
    mail.send_mail("Hi", "", None, [address])
    drained = postroom.drain()
    assert (drained.failed, drained.buried) == (0, 1)
    ((recipient, reason),) = told
    assert recipient == address
    assert address in reason


def test_anymail_reports_one_refused_recipient_of_several(postmark, postroom, told):
    message = f"Message OK, but will not deliver to these inactive addresses: gone@example.com.\n{INACTIVE[44:]}"
    accepted = {"ErrorCode": 0, "Message": message, "MessageID": "1", "To": "ada@example.com, gone@example.com"}
    postmark.replies.extend([Reply(200, accepted), Reply(422, {"ErrorCode": 406, "Message": INACTIVE})])
    mail.send_mail("Hi", "", None, ["ada@example.com", "gone@example.com"])
    assert postroom.drain().buried == 1
    assert [(recipient, reason == "sent") for recipient, reason in told] == [
        ("ada@example.com", True),
        ("gone@example.com", False),
    ]
    assert postroom.published(emails)[1].to == ["gone@example.com"]


def test_a_wrong_key_is_tried_by_one_mail_and_blames_nobody(postmark, postroom, told):
    postmark.replies.extend([Reply(401, {"ErrorCode": 10, "Message": "No valid Server token."})] * 2)
    mail.get_connection().send_messages([EmailMessage("Hi", to=[f"{n}@example.com"]) for n in range(20)])
    assert postroom.drain(raises=False).done == 20
    assert postmark.requests == 22
    assert {reason for _, reason in told} == {"sent"}


def test_five_days_end_the_wait_for_the_account(server, postroom, told, monkeypatch):
    server.quota = 0
    mail.send_mail("Hi", "", None, ["ada@example.com"])
    with pytest.raises(SMTPDataError):
        postroom.drain()
    assert told == []
    monkeypatch.setattr(time, "time", lambda now=time.time: now() + 5 * 86400 + 60)
    assert postroom.drain().buried == 1
    assert told == [("ada@example.com", f"it has waited too long for its mailer: SMTPDataError: {QUOTA_EXCEEDED}")]


def send_in_a_loop(count):
    for number in range(count):
        mail.send_mail("Hi", "", None, [f"{number}@example.com"])


def test_a_loop_becomes_a_mailing_until_its_request_or_job_ends(postroom, settings, client, monkeypatch):
    settings.EMAIL_QUEUE_BACKEND = "django.core.mail.backends.locmem.EmailBackend"

    def single_mails(send):
        before = len(postroom.published(emails))
        send()
        return [event.is_single for event in postroom.published(emails)[before:]]

    client.get("/unsubscribe/")
    assert single_mails(lambda: send_in_a_loop(12)) == [True] * 3 + [False] * 9
    client.get("/unsubscribe/")
    assert single_mails(lambda: send_in_a_loop(11)) == [True] * 3 + [False] * 8
    with monkeypatch.context() as patch:
        patch.setattr(time, "monotonic", lambda now=time.monotonic: now() + 11)
        assert single_mails(lambda: send_in_a_loop(1)) == [True], "a command that has paused"
    for count in (11, 1):
        mailing_job.enqueue(count)
    assert single_mails(postroom.drain) == [True] * 3 + [False] * 8 + [True]


@job
def mailing_job(count: int) -> None:
    send_in_a_loop(count)


@job
def newsletter_job() -> None:
    mail.send_mail("News", "", None, ["ada@example.com"])


@job
def password_job() -> None:
    mail.send_mail("Password", "", None, ["ada@example.com"])


@pytest.fixture
def single_subjects(postroom, settings, monkeypatch):
    """Runs the jobs, and returns the subjects of all single mails. Earlier tests' mails do not count."""
    settings.EMAIL_QUEUE_BACKEND = "django.core.mail.backends.locmem.EmailBackend"
    monkeypatch.setattr(mailings, "_tallies", type(mailings._tallies)())

    def drain():
        postroom.drain()
        return [event.subject for event in postroom.published(emails) if event.is_single]

    return drain


def enqueue_earlier(job, seconds):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "time", lambda now=time.time: now() - seconds)
        job.enqueue()


@pytest.mark.parametrize("interval", [0, 3600], ids=["together", "long ago"])
def test_a_job_for_each_recipient_is_a_mailing(single_subjects, interval):
    for number in range(12, 0, -1):
        enqueue_earlier(newsletter_job, number * interval)
    password_job.enqueue()
    assert sorted(single_subjects()) == ["News"] * 3 + ["Password"]


def test_jobs_that_are_enqueued_now_and_then_send_single_mails(single_subjects):
    for seconds in range(30, 0, -3):
        enqueue_earlier(password_job, seconds)
    assert single_subjects() == ["Password"] * 10


def test_a_flood_of_error_reports_is_a_mailing(single_subjects, settings, client):
    settings.ADMINS = ["ops@example.com"]
    logger = logging.Logger("shop")
    logger.addHandler(AdminEmailHandler())
    for _ in range(8):
        client.get("/unsubscribe/")  # Each error has its own request.
        logger.error("no money")
    mail.send_mail("Password", "", None, ["ada@example.com"])
    assert single_subjects() == ["[Django] ERROR: no money"] * 3 + ["Password"]


def test_a_message_with_its_own_message_method_keeps_its_content(postroom: Any, settings: Any) -> None:
    settings.EMAIL_QUEUE_BACKEND = f"{__name__}.OwnBackend"
    SignedMessage("Hi", to=["ada@example.com"]).send()
    postroom.drain()
    (sent_mail,) = mail.outbox
    assert b"Signature: Ada" in sent_mail.message().as_bytes()


def test_mail_is_sent_with_the_setting_mailers(server: MailServer, postroom: Any, settings: Any) -> None:
    use_mailers(
        settings,
        {
            "default": {"BACKEND": "postroom.processors.email.EmailBackend"},
            "smtp": {"BACKEND": SMTP, "OPTIONS": {"host": "127.0.0.1", "port": server.port}},
        },
    )
    mail.send_mail("Hi", "", None, ["ada@example.com"])
    assert notifications.send_notifications([EmailMessage("Hi", to=["bob@example.com"])], "mentions") == 1
    assert postroom.drain().done == 2
    assert len(server.received) == 2


def test_mail_goes_through_the_chosen_mailer(server: MailServer, postroom: Any, settings: Any) -> None:
    ours, here = "postroom.processors.email.EmailBackend", {"host": "127.0.0.1", "port": server.port}
    use_mailers(
        settings,
        {
            "default": {"BACKEND": "django.core.mail.backends.locmem.EmailBackend"},
            "smtp": {"OPTIONS": here},
            "news": {"BACKEND": ours, "OPTIONS": {"mailer": "provider"}},
            "invoices": {"BACKEND": ours},
            "provider": {"BACKEND": "django.core.mail.backends.locmem.EmailBackend"},
        },
    )
    for mailer in ("news", "invoices"):
        message = EmailMessage(mailer, to=["ada@example.com"])
        message.tags = (mailer,)  # type: ignore[attr-defined]
        message.send(using=mailer)
    assert postroom.drain().done == 2
    assert [(found.subject, found.tags) for found in mail.outbox] == [("news", ("news",))]
    assert [received.header("Subject") for received in server.received] == ["invoices"]
    assert check_backends() == []
    del settings.MAILERS["smtp"]
    assert "the mailer 'smtp', which does not exist" in check_backends()[0].msg


@pytest.fixture(params=["EMAIL_BACKEND", "MAILERS"])
def customers_server(request: pytest.FixtureRequest, server: MailServer, settings: Any) -> Iterator[MailServer]:
    """A second server beside the site's, with each way to configure that."""
    if request.param == "MAILERS":
        own = {"OPTIONS": {"host": "127.0.0.1", "port": server.port}}
        use_mailers(settings, {"default": {"BACKEND": settings.EMAIL_BACKEND}, "smtp": own})
    with MailServer() as other:
        yield other


def test_a_connection_to_another_server_sends_there_at_once(server, customers_server, postroom):
    with mail.get_connection(host="127.0.0.1", port=customers_server.port) as connection:
        for address in ("ada@example.com", "bob@example.com"):
            assert mail.send_mail("Hi", "", None, [address], connection=connection) == 1
    assert (len(customers_server.received), customers_server.sessions) == (2, 1)
    eventually(lambda: customers_server.open_connections == 0)
    assert postroom.published(emails) == []
    assert server.received == []


def test_a_mail_with_its_own_login_uses_it_and_is_not_stored(server, customers_server, postroom):
    server.password = "the customer's"

    def send(password: str, **options: bool) -> int:
        return mail.send_mail("Hi", "", None, ["ada@example.com"], auth_user="ada", auth_password=password, **options)

    assert send("the customer's") == 1
    with pytest.raises(SMTPAuthenticationError):
        send("wrong")
    assert send("wrong", fail_silently=True) == 0
    assert len(server.received) == 1
    assert postroom.published(emails) == []


@pytest.mark.parametrize("options", [{"username": None}, {"timeout": 5}, {"fail_silently": True}])
def test_options_that_choose_no_account_leave_the_mail_in_the_queue(server, customers_server, postroom, options):
    mail.get_connection(**options).send_messages([EmailMessage("Hi", to=["ada@example.com"])])
    assert server.received == []
    assert postroom.drain().done == 1


def test_a_notification_is_sent_with_its_own_connection(server, customers_server, postroom):
    connection = mail.get_connection(port=customers_server.port)
    messages = [EmailMessage(to=["ada@example.com"]), EmailMessage(to=["bob@example.com"], connection=connection)]
    assert notifications.send_notifications(messages, "news") == 2
    postroom.drain()
    assert [received.recipients for received in server.received] == [["ada@example.com"]]
    assert [received.recipients for received in customers_server.received] == [["bob@example.com"]]


def test_notifications_that_share_headers_get_their_own_links_and_are_not_changed(server, postroom):
    headers = {"X-Campaign": "spring"}
    addresses = ["ada@example.com", "bob@example.com"]
    messages = [EmailMessage("Hi", to=[address], headers=headers) for address in addresses]
    before = [deepcopy(vars(message)) for message in messages]
    notifications.send_notifications(messages, "news")
    postroom.drain()
    assert [vars(message) for message in messages] == before
    for received, address in zip(server.received, addresses, strict=True):
        token = received.header("List-Unsubscribe").strip("<>").partition("token=")[2]
        assert (received.recipients, notifications.read_token(token)) == ([address], (address, "news"))
        assert received.header("X-Campaign") == "spring"


def test_a_worker_cannot_send_with_the_queue(settings: Any) -> None:
    assert check_backends() == []
    settings.EMAIL_QUEUE_BACKEND = settings.EMAIL_BACKEND
    assert [found.id for found in check_backends()] == ["postroom.E010"]
    del settings.EMAIL_QUEUE_BACKEND
    use_mailers(settings, {"smtp": {"BACKEND": "postroom.processors.email.EmailBackend"}})
    assert [found.id for found in check_backends()] == ["postroom.E010"]


@pytest.mark.parametrize("line_break", ["\n", "\v"])
def test_nothing_is_sent_if_a_mail_is_wrong(postroom: Any, line_break: str) -> None:
    wrong = f"Hi{line_break}Bcc: all@example.com"
    messages = [EmailMessage("Hi", to=["ada@example.com"]), EmailMessage(wrong, to=["b@x.org"])]
    with pytest.raises((ValueError, MessageError), match=r"(?i)newline|header"):
        mail.get_connection().send_messages(messages)
    assert postroom.published(emails) == []


def test_a_mail_that_cannot_be_written_is_buried_at_once(server: MailServer, postroom: Any) -> None:
    message = EmailMessage("Hi", "Größe", None, ["ada@example.com"])
    message.encoding = "nonsense"
    message.send()
    drained = postroom.drain(raises=False)
    assert (drained.failed, drained.buried) == (0, 1)


def test_reports_of_errors_do_not_depend_on_the_transaction(postroom: Any, settings: Any) -> None:
    settings.ADMINS = ["ops@example.com"]
    with transaction.atomic():
        with contextlib.suppress(IntegrityError), transaction.atomic(savepoint=False):
            raise IntegrityError
        mail.mail_admins("An error of the database", "", fail_silently=True)
        mail.mail_admins("A large one", "x" * 1_100_000, fail_silently=True)
        transaction.set_rollback(True)
    assert [event.subject for event in postroom.published(emails)] == ["[Django] An error of the database"]


def test_a_mail_that_may_fail_silently_follows_the_transaction_unless_it_reports_an_error(
    postroom: Any, settings: Any
) -> None:
    settings.ADMINS = ["ops@example.com"]
    with transaction.atomic():
        mail.send_mail("Rolled back", "", None, ["ada@example.com"], fail_silently=True)
        mail.mail_admins("To the admins", "", fail_silently=True)
        try:
            raise ValueError
        except ValueError:
            mail.send_mail("About an exception", "", None, ["billing@example.com"], fail_silently=True)
        transaction.set_rollback(True)
    with transaction.atomic():
        assert mail.send_mail("Committed", "", None, ["ada@example.com"], fail_silently=True) == 1
    subjects = [event.subject for event in postroom.published(emails)]
    assert subjects == ["[Django] To the admins", "About an exception", "Committed"]


def test_the_logs_mails_to_admins_do_not_depend_on_the_transaction(postroom: Any, settings: Any) -> None:
    settings.ADMINS = ["ops@example.com"]
    use_mailers(settings, {"default": {"BACKEND": "postroom.processors.email.EmailBackend"}})
    logger = logging.Logger("shop")
    logger.addHandler(AdminEmailHandler())
    with transaction.atomic():
        mail.mail_admins("An order", "")
        logger.error("no money")
        transaction.set_rollback(True)
    assert [event.subject for event in postroom.published(emails)] == ["[Django] ERROR: no money"]


@pytest.mark.medium
def test_a_mail_is_tried_for_five_days() -> None:
    """As RFC 5321 says: a mail server may be away over a long weekend."""
    for queue in (emails, bulk_emails):
        pauses = [backoff(failures, queue.backoff, 0.5) for failures in range(1, queue.max_attempts)]
        assert 5 <= sum(pauses) / 86400 < 6


@pytest.mark.medium
def test_one_click_ends_notifications(server: MailServer, postroom: Any, client: Client) -> None:
    def notify() -> int:
        messages = [EmailMessage("Hi", to=[to]) for to in ("Ada <Ada@Example.com>", "bob@example.com")]
        return notifications.send_notifications(messages, "mentions")

    assert notify() == 2
    postroom.drain()
    assert re.search(rb"^List-Unsubscribe:\s*<https://\S+>\r$", server.received[0].content, re.M), "not encoded"
    header = server.received[0].header("List-Unsubscribe")
    assert server.received[0].header("List-Unsubscribe-Post") == "List-Unsubscribe=One-Click"
    assert header.startswith("<https://example.com/unsubscribe/?token=")
    page = header.strip("<>").removeprefix("https://example.com")
    assert b"Stop mails about mentions to ada@example.com?" in client.get(page).content
    assert notify() == 2, "a link that is only opened changes nothing"
    strict = Client(enforce_csrf_checks=True)
    assert strict.post(page, {"List-Unsubscribe": "One-Click"}).status_code == 200
    assert notify() == 1
    assert not notifications.is_subscribed("ada@example.com", "mentions")
    client.post(page, {"subscribe": "1"})
    assert notify() == 2
    assert client.post(page + "x").status_code == 400


LOCALE = Path(notifications.__file__).parent / "locale"


@pytest.mark.parametrize("language", sorted(folder.name for folder in LOCALE.iterdir()))
def test_the_page_speaks_the_language_of_the_site(language: str, client: Client, settings: Any) -> None:
    link = notifications.unsubscribe_link("ada@example.com", "1000").removeprefix("https://example.com")

    def pages() -> list[str]:
        answers = (client.get(link), client.post(link), client.post(link, {"subscribe": "1"}), client.get(link + "x"))
        return [answer.content.decode() for answer in answers]

    def texts(page: str) -> list[str]:
        return [text.strip() for text in re.split(r"<[^>]*>", page) if text.strip()]

    english = pages()
    settings.LANGUAGE_CODE = language
    for here, there in zip(pages(), english, strict=True):
        assert f'<html lang="{language}">' in here
        assert len(texts(here)) == len(texts(there)) >= 3
        assert not set(texts(here)) & set(texts(there)), "run msgfmt, or add a translation"


def test_forget_deletes_stored_mail_and_unsubscriptions() -> None:
    notifications.unsubscribe("Ada@example.com", "mentions")
    mail.send_mail("Hi", "x" * 1_100_000, None, ["Ada@example.com"])
    assert (Unsubscribed.objects.count(), StoredMail.objects.count()) == (1, 1)
    keep.forget("ada@example.com")
    assert (Unsubscribed.objects.count(), StoredMail.objects.count()) == (0, 0)


def test_forgetting_somebody_without_an_address_deletes_no_mails(django_user_model: Any) -> None:
    mail.send_mail("Hi", "x" * 1_100_000, None, ["ada@example.com", "bob@example.com"])
    keep.forget(django_user_model(username="eve"))
    assert StoredMail.objects.count() == 1


@pytest.mark.parametrize(("only", "shown"), [([], '"ada@x.org", "bo@x.org"'), (["bo@x.org"], '"bo@x.org"')])
def test_a_mail_is_described_by_its_recipients_and_subject(only, shown):
    mail = Mail("<1@x.org>", subject="Hello", body="text " * 999, to=["ada@x.org", "bo@x.org"], only=only)
    preview = msgspec.json.encode(mail)[:PREVIEW_SIZE]
    assert str(describe_call("email", "", preview, with_payload=True)) == f'email(to=[{shown}], subject="Hello", …)'
    assert str(describe_call("email", "", preview, with_payload=False)) == "email"


@pytest.mark.parametrize(
    ("options", "types"),
    [
        ({"mixed_subtype": "related"}, ["multipart/related", "multipart/alternative"]),
        ({"alternative_subtype": "related"}, ["multipart/mixed", "multipart/related"]),
    ],
)
def test_a_mail_that_was_stored_under_django_5_2_keeps_its_subtypes(options, types):
    stored = Mail(
        "<1@example.com>",
        to=["ada@example.com"],
        sender="shop@example.com",
        body="Hello",
        alternatives=[("<img src='cid:logo'>", "text/html")],
        attachments=[OutgoingAttachment(part=MIMEImage(b"GIF89a", "gif").as_bytes())],
        options=options,
    )
    _, _, content = render_for_smtp(QueuedMessage(stored))
    parts = message_from_bytes(content).walk()
    assert [part.get_content_type() for part in parts] == [*types, "text/plain", "text/html", "image/gif"]


def test_an_address_with_a_literal_domain_stays_in_the_envelope():
    _, recipients, _ = render_for_smtp(EmailMessage("Hi", "", "shop@example.com", ["Ada <ada@[192.0.2.1]>"]))
    assert recipients == ["ada@[192.0.2.1]"]
