"""Who may learn what has happened to the mails for an address."""

import time
from typing import Any

from checks.clients import dashboard_site, get_html
from django.contrib.auth.models import User
from django.test import Client

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.core.history.attempt import RecordedAttempt
from postroom.core.history.store import store_of
from postroom.core.runtime.runtime import broker

__all__ = ["dashboard_site"]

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
