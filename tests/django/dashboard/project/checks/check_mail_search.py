"""Who may learn what has happened to the mails for an address."""

import re
import time
from collections.abc import Iterator
from email.utils import parseaddr
from html import unescape
from typing import Any
from urllib.parse import quote

import pytest
from checks.clients import confirm, dashboard_site, get_html, root
from django.contrib.auth.models import User
from django.core.mail import send_mail
from django.core.management import call_command
from django.test import Client

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.core.history.attempt import RecordedAttempt
from postroom.core.history.store import store_of
from postroom.core.runtime.runtime import broker
from testbed.smtp import MailServer

__all__ = ["dashboard_site", "root"]

MAIL = b'{"message_id": "1", "body": "/reset/secret", "to": ["ada@example.com"]}'


def nobody(user: Any, queue: str) -> bool:
    return False


def test_only_the_permission_for_payloads_shows_recipients_and_replies(
    settings: Any, monkeypatch: Any, tmp_path: Any
) -> None:
    monkeypatch.setenv("POSTROOM_BROKER", f"sqlite:///{tmp_path}/postroom.db")
    broker().declare("email")
    reasons = {"mail-refused": "the mail server refused it: 550 no such user", "mail-broken": "Error: /reset/secret"}
    broker().add_dead("email", [Message(id, MAIL, {h.REASON: text}, time.time()) for id, text in reasons.items()])
    fields = {"recipient": ["ada@example.com"]}
    store_of(broker()).add(
        [RecordedAttempt("email", "mail-sent", time.time(), 0.1, "consumed", fields=fields, reply="250 queued")]
    )
    root, staff = Client(), Client()
    root.force_login(User.objects.create_user("grace", is_staff=True, is_superuser=True))
    staff.force_login(User.objects.create_user("bob", is_staff=True))

    page = get_html(root, "/queues/search/?q=ada@example.com")
    assert all(text in page for text in ("mail-broken", "550 no such user", "250 queued"))
    assert "/reset/" not in page
    assert "mail-refused" not in get_html(root, "/queues/search/?q=secret")

    def assert_learns_nothing(client: Client) -> None:
        for query in ("q=ada@example.com", "q=recipient=ada@example.com", "q=ada@example.com&order=slowest", "q=550"):
            page = get_html(client, f"/queues/search/?{query}")
            assert not any(id in page for id in (*reasons, "mail-sent"))
        for address in ("search/?queue=email", "finished/?order=slowest", "event/email/?id=mail-sent"):
            page = get_html(client, f"/queues/{address}")
            assert "mail-sent" in page
            assert not any(text in page for text in ("To ada@", "=ada@", "no such user", "250 queued"))

    assert_learns_nothing(staff)
    settings.DASHBOARD_PAYLOADS_VISIBLE_TO = f"{__name__}.nobody"
    assert_learns_nothing(root)


@pytest.fixture
def server(settings: Any) -> Iterator[MailServer]:
    with MailServer() as server:
        settings.EMAIL_PORT = server.port
        yield server


def search(client: Client, text: str) -> str:
    return unescape(get_html(client, f"/queues/search/?q={quote(text)}"))


@pytest.mark.usefixtures("server")
@pytest.mark.parametrize(
    ("address", "fault"), [("jörg@müller.example", "is not ASCII before the @"), ("bob@example..com", "is invalid")]
)
def test_a_mail_to_a_malformed_address_says_why_it_died(
    root: Client, postroom: Any, address: str, fault: str
) -> None:
    send_mail("Your password", "/reset/secret", "shop@shop.test", [address])
    postroom.drain(raises=False)
    page = search(root, address)
    assert f"the mail is malformed, because a recipient's address {fault}<" in page
    assert "secret" not in page
    (job_page,) = re.findall(r'href="(/queues/event/email/.*?)"', page)
    assert fault in get_html(root, job_page)

    page = confirm(root, f"/queues/search/drop/?q={quote(address)}")
    assert re.findall(r'class="badge (\w+)"', page) == ["dropped"]
    assert 'class="badge dropped"' in get_html(root, job_page)


@pytest.mark.usefixtures("server")
@pytest.mark.parametrize("mailbox", ["Zoe Z <zoe@shop.test>", '"Z, Zoe" <Zoe@shop.test>', "Zoe <zoe@müller.example>"])
def test_mails_are_found_by_an_address_with_a_name(root: Client, postroom: Any, capsys: Any, mailbox: str) -> None:
    address = parseaddr(mailbox)[1].lower()
    send_mail("Sent", "", "shop@shop.test", [address])
    send_mail("To another", "", "shop@shop.test", [f"Zoe Z <chloe.{address}>"])
    postroom.drain()
    send_mail("Waiting", "", "shop@shop.test", [mailbox])
    assert postroom.published("email")
    page = search(root, mailbox)
    assert re.findall(r'class="badge (\w+)"', page) == ["ready", "succeeded"]
    assert "You may not see" not in page
    call_command("postroom", "search", mailbox)
    assert re.findall("^(ready|succeeded) ", capsys.readouterr().out, re.MULTILINE) == ["ready", "succeeded"]
