"""What has happened to the mails for an address, as the command and the dashboard say on each broker."""

import json
import time

import pytest

from postroom.base.settings import HistoryOptions
from postroom.core.history.store import HistoryStore
from testbed.mail_api import MailApi, Reply
from testbed.smtp import MailServer
from testbed.waiting import STARTUP_TIMEOUT, TIMEOUT
from tests import forked
from tests.core.consumer.conftest import anywhere
from tests.django.dashboard.server import Dashboard
from tests.django_projects.projects import ROOT, environment

__all__ = ["anywhere"]

pytestmark = pytest.mark.slow

SETTINGS = """
SECRET_KEY = "for tests"
INSTALLED_APPS = ["postroom.django", "postroom.processors.email"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}}
EMAIL_BACKEND = "postroom.processors.email.EmailBackend"
"""
SEND = """
import django
django.setup()
from django.core import mail, management
management.call_command("migrate", verbosity=0)
mail.send_mail("Private subject", "Private body for eve@example.com", "shop@example.com", {recipients!r})
"""
SENT = "250 2.0.0 Ok: queued as 4F2A"
REFUSED = "550 5.1.1 <bob@example.com>: no such user"
FULL = "452 4.2.2 <cyd@example.com>: the mailbox is full"


class Site:
    """A Django project that sends mail through the stage's broker."""

    def __init__(self, stage, settings):
        self.stage = stage
        self.keeps_replies = not stage.url.startswith("amqp")
        (stage.folder / "shop.py").write_text(f"{SETTINGS}POSTROOM = {{'BROKER': {stage.url!r}}}\n{settings}")
        self._environment = environment(
            DJANGO_SETTINGS_MODULE="shop", PYTHONPATH=f"{stage.folder}:{ROOT}", no_proxy="127.0.0.1"
        )

    def send(self, *recipients):
        finished = forked.run(["-c", SEND.format(recipients=recipients)], self.stage.folder, self._environment)
        assert finished.returncode == 0, finished.stderr

    def work(self, mails):
        """Runs a worker until the history has an attempt of so many mails. A retry does not count."""
        store = HistoryStore(self.stage.broker, HistoryOptions())
        worker = forked.start(["-m", "django", "postroom", "worker"], self.stage.folder, self._environment)
        try:
            self.stage.until(
                lambda: len({each.id for each in store.find(queues=["email"])}) >= mails, STARTUP_TIMEOUT
            )
        finally:
            worker.terminate()
            worker.communicate(timeout=STARTUP_TIMEOUT)
        return store.find(queues=["email"])

    def command(self, *arguments):
        return forked.run(["-m", "django", "postroom", *arguments], self.stage.folder, self._environment).stdout

    def search(self, address):
        hits = map(json.loads, self.command("search", address, "--json").splitlines())
        return [(hit["detail"] or hit["state"], hit.get("reply", "")) for hit in hits]


def answer(stage, envelope):
    if stage == "RCPT":
        return {"bob@example.com": REFUSED, "cyd@example.com": FULL}.get(envelope.rcpt_tos[-1], "")
    return SENT if stage == "sent" else ""


@pytest.fixture
def site(anywhere):
    with MailServer(answer) as server:
        yield Site(anywhere, f"EMAIL_HOST, EMAIL_PORT = '127.0.0.1', {server.port}")


def test_each_recipient_of_a_mail_has_an_answer_of_its_own(site):
    began = time.time()
    site.send("Ada <Ada@example.com>", "bob@example.com", "cyd@example.com")
    assert site.search("ada@example.com") == [("ready", "")]
    attempts = site.work(mails=3)

    sent = SENT if site.keeps_replies else "250 2.0.0"
    assert site.search("ADA@example.com") == [("consumed", sent)]
    assert site.search("bob@example.com") == [("dead", REFUSED)]
    assert site.search("cyd@example.com") in ([("delayed", FULL)], [("ready", FULL)])  # Its backoff may be brief.
    assert f"to ada@example.com: {sent}" in site.command("search", "ada@example.com")
    assert began < json.loads(site.command("search", "ada@example.com", "--json"))["at"] < time.time()
    assert "Private" not in repr(attempts)

    site.command("erase", "bob@example.com", "--yes")
    assert site.search("bob@example.com") == []
    assert "bob@" not in repr(HistoryStore(site.stage.broker, HistoryOptions()).find())
    site.command("erase", "ada@example.com", "--yes")
    assert site.search("ada@example.com") == []

    site.send("ada@example.com")
    site.work(
        mails=len({each.id for each in HistoryStore(site.stage.broker, HistoryOptions()).find(queues=["email"])}) + 1
    )
    assert site.search("ada@example.com") == [("consumed", sent)]


def test_a_providers_api_answers_for_each_recipient(anywhere):
    inactive = "Message OK, but will not deliver to these inactive addresses: bob@example.com. Inactive recipients"
    refusal = "You tried to send to a recipient that has been marked as inactive."
    with MailApi() as api:
        api.replies.append(
            Reply(200, {"ErrorCode": 0, "Message": inactive, "MessageID": "m-1", "To": "ada@example.com"})
        )
        api.standing_reply = Reply(422, {"ErrorCode": 406, "Message": refusal})
        backend = "anymail.backends.postmark.EmailBackend"
        site = Site(anywhere, f"EMAIL_QUEUE_BACKEND = {backend!r}\nANYMAIL = {api.anymail_settings()!r}")
        site.send("ada@example.com", "bob@example.com")
        site.work(mails=2)
    assert site.search("ada@example.com") == [
        ("consumed", "HTTP 200 sent as m-1" if site.keeps_replies else "HTTP 200")
    ]
    ((state, reply),) = site.search("bob@example.com")
    assert state == "dead"
    assert refusal in reply


def test_the_dashboard_answers_from_any_page_without_showing_the_mail(site, browser):
    site.send("ada@example.com", "bob@example.com")
    site.work(mails=2)
    dashboard = Dashboard(site.stage, "--app", "postroom.processors.email.queues")
    with browser.new_context() as context:
        context.set_default_timeout(TIMEOUT * 1000)
        page = context.new_page()
        page.goto(dashboard.login_url)

        def search(text):
            page.get_by_label("Search all jobs").fill(text)
            with page.expect_navigation():
                page.get_by_label("Search all jobs").press("Enter")
            return page.locator(".results tbody tr").all_inner_texts()

        (row,) = search("bob@example.com")
        assert "dead" in row
        assert f"Reply: {REFUSED}" in row
        assert "Private" not in page.content()
        (row,) = search("ada@example.com")
        assert all(text in row for text in ("succeeded", "To ada@example.com", "Reply: 250 2.0.0", "ago"))
        page.locator(".results tbody th a").click()
        page.get_by_text("Reply: 250 2.0.0").wait_for()
        for probe in ("Private", "eve@example.com", "body=*Private*", "shop@example.com"):
            assert search(probe) == []
