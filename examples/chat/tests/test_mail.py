"""Mails to the catcher, over SMTP, and the mailbox that shows what was caught."""

import subprocess
import sys

import pytest

from mail.store import MOST, Store


@pytest.fixture
def store(tmp_path, settings) -> Store:
    settings.DEBUG = True
    settings.MAIL_STORE = tmp_path / "mails.db"
    store = Store(settings.MAIL_STORE)
    store.create()
    return store


@pytest.fixture
def smtp(store, settings):
    command = [sys.executable, "-m", "mail.catcher", str(settings.MAIL_STORE)]
    with subprocess.Popen(command, cwd=settings.BASE_DIR, stdout=subprocess.PIPE, text=True) as catcher:
        settings.EMAIL_PORT = int(catcher.stdout.readline().split()[-1])
        settings.EMAIL_BACKEND = "postroom.processors.email.EmailBackend"
        yield
        catcher.terminate()
        assert catcher.wait(60) == 0


@pytest.mark.medium
def test_the_server_s_answers_are_shown_under_people(smtp, store, team, as_ada, postroom):
    as_ada.post("/t/babbage/invite/", {"addresses": "bob@example.com bounce@example.com busy@example.com"})
    assert as_ada.get("/t/babbage/people/").context["counts"]["waiting"] == 3
    drained = postroom.drain(raises=False, timeouts=False)
    assert (drained.failed, drained.buried) == (1, 1)
    page = as_ada.get("/t/babbage/people/")
    assert page.context["counts"] == {"joined": 0, "refused": 1, "sent": 2, "waiting": 0, "total": 3}
    assert b"550 5.1.1 no such mailbox here" in page.content


@pytest.mark.medium
def test_the_mailbox(client, store, settings):
    assert b"No mail yet" in client.get("/mailbox/").content
    for number in range(40):
        store.add(
            f"{number}@example.com", b"Subject: <b>hi</b>\n\n<script>x</script> http://127.0.0.1/confirm/a:b-c/\n"
        )
    page = client.get("/mailbox/")
    assert len(page.context["mails"]) == 30
    assert b"&lt;b&gt;hi" in page.content
    assert len(client.get(f"/mailbox/?before={page.context['older']}").context["mails"]) == 10
    assert len(client.get("/mailbox/?to=39@").context["mails"]) == 1
    letter = client.get("/mailbox/40/").content
    assert b"<script>" not in letter
    assert b'<a href="http://127.0.0.1/confirm/a:b-c/"' in letter
    assert client.get("/mailbox/41/").status_code == 404
    store.add("40@example.com", b"Content-Type: text/html\n\n<p>hello")
    assert b'href="/mailbox/41/html/"' in client.get("/mailbox/41/").content
    html = client.get("/mailbox/41/html/")
    assert html.content == b"<p>hello"
    assert html["Content-Security-Policy"].endswith("; sandbox")
    settings.DEBUG = False
    assert client.get("/mailbox/").status_code == 404


@pytest.mark.medium
def test_rubbish_is_shown_too(client, store):
    store.add("a@example.com", b"\xff\x00Content-Type: text/html; charset=nonsense\nSubject: =?x?q?=ff?=\n\n\xff")
    store.add("a@example.com", b"Content-Type: text/plain; charset=nonsense\n\nbody \xff")
    store.add("a@example.com", b"")
    assert client.get("/mailbox/").status_code == 200
    assert [client.get(f"/mailbox/{number}/").status_code for number in (1, 2, 3)] == [200, 200, 200]


def test_the_store_is_bounded(store, monkeypatch):
    assert MOST == 2000
    monkeypatch.setattr("mail.store.MOST", 5)
    for _ in range(8):
        store.add("a@example.com", b"")
    assert [mail.number for mail in store.newest()] == [8, 7, 6, 5, 4]
