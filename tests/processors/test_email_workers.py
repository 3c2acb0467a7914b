"""The email app under real workers, with a real SMTP server that has the limits of a provider."""

import sqlite3
import time
from contextlib import closing

import pytest

from testbed.smtp import SILENT, MailServer
from testbed.waiting import STARTUP_TIMEOUT, eventually
from tests import forked
from tests.django_projects.projects import ROOT, environment

SETTINGS = """
SECRET_KEY = "for tests"
INSTALLED_APPS = ["postroom.django", "postroom.processors.email", "shop"]
DATABASES = {{"default": {{"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}}}}
POSTROOM = {{"BROKER": "sqlite:///queues.db"}}
"""
ONE_MAILER = """
EMAIL_BACKEND = "postroom.processors.email.EmailBackend"
EMAIL_HOST, EMAIL_PORT, EMAIL_HOST_USER, EMAIL_HOST_PASSWORD = "127.0.0.1", {port}, "shop", "right"
"""
WORKERS = """
import logging
from django.core.mail import send_mail
from django.db import connection
from django.dispatch import receiver
from postroom.processors.email import mail_refused, mail_sent
from postroom import job

@job
def invite(number: int) -> None:
    send_mail("Invitation", "", None, [f"{number}@example.com"])
    print("invited", flush=True)

@receiver(mail_refused)
def complain(recipient, **details):
    logging.getLogger("shop").error("%s has bounced", recipient)

receiving = set()

@receiver([mail_sent, mail_refused])
def record(signal, recipient, **details):
    from postroom import current_event
    queue = current_event().queue
    assert queue not in receiving, "two receivers overlap"
    receiving.add(queue)
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO outcomes VALUES (%s, %s)", [recipient, signal is mail_sent])
    receiving.remove(queue)
"""
BACKENDS = """
import threading
from django.core.mail.backends.smtp import EmailBackend

class Unshared(EmailBackend):
    def __init__(self, **options):
        super().__init__(**options)
        self.in_use = threading.Lock()

    def send_messages(self, messages):
        assert self.in_use.acquire(blocking=False), "two threads share a backend"
        try:
            return super().send_messages(messages)
        finally:
            self.in_use.release()
"""
LOOP = "for n in range({}): mail.send_mail('Invitation', '', None, [f'{{n}}@example.com'])"
BULK = (
    "mail.get_connection().send_messages([mail.EmailMessage('Invitation', to=[f'{{n}}@x.org']) for n in range({})])"
)
RESET = "mail.send_mail('Reset', '', None, ['ada@example.com'])"


class Site:
    """A Django project on SQLite whose receivers record each outcome in its database."""

    def __init__(self, folder, server):
        self.folder = folder
        self.server = server
        self.workers = []
        self._environment = environment(DJANGO_SETTINGS_MODULE="shop.settings", PYTHONPATH=f"{folder}:{ROOT}")
        (folder / "shop").mkdir()
        for name, content in {"__init__": "", "workers": WORKERS, "backends": BACKENDS}.items():
            (folder / f"shop/{name}.py").write_text(content)
        self.configure()
        self.run("call_command('migrate', verbosity=0); connection.cursor().execute('CREATE TABLE outcomes (a, b)')")

    def configure(self, more="", mailers=ONE_MAILER):
        (self.folder / "shop/settings.py").write_text((SETTINGS + mailers).format(port=self.server.port) + more)

    def run(self, code):
        imports = "from django.core import mail\nfrom django.core.management import call_command\n"
        program = f"import django\ndjango.setup()\nfrom django.db import connection\n{imports}{code}"
        finished = forked.run(["-c", program], self.folder, self._environment)
        assert finished.returncode == 0, finished.stderr

    def start(self, command="worker", *flags):
        self.workers.append(
            forked.start(["-m", "django", "postroom", command, *flags], self.folder, self._environment)
        )

    def problems(self):
        return forked.run(["-m", "django", "postroom", "check"], self.folder, self._environment).stdout

    def outcomes(self):
        with closing(sqlite3.connect(self.folder / "site.db", timeout=20)) as database:
            return [is_sent for _, is_sent in database.execute("SELECT * FROM outcomes")]

    def wait_for(self, count):
        """Waits until so many mails are recorded as sent, and checks that no attempt has failed."""
        eventually(lambda: len(self.outcomes()) >= count, lambda: len(self.server.received), STARTUP_TIMEOUT)
        assert self.outcomes() == [True] * count
        assert len(self.server.received) == count

    def stop(self):
        """Stops the workers, and returns their log."""
        log = ""
        while self.workers:
            worker = self.workers.pop()
            worker.terminate()
            log += "".join(worker.communicate(timeout=STARTUP_TIMEOUT))
        return log


@pytest.fixture
def site(tmp_path):
    with MailServer(seconds_per_mail=0.1, password="right") as server:
        site = Site(tmp_path, server)
        yield site
        site.stop()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "setting", "connections"),
    [
        ("worker", "", 16),
        ("worker", "EMAIL_QUEUE_BACKEND = 'shop.backends.Unshared'", 16),
        ("worker", "EMAIL_QUEUE_CONNECTIONS = 4", 4),
        ("worker", "EMAIL_QUEUE_CONNECTIONS = 1", 1),
    ],
)
def test_a_mailing_reuses_its_connections_and_then_closes_them(site, command, setting, connections):
    site.server.seconds_per_mail = 1
    count = 10 * connections + 5
    site.configure(setting)
    site.run(BULK.format(count))
    site.start(*command.split())
    eventually(lambda: site.server.most_connections >= connections)
    site.server.seconds_per_mail = 0.1
    site.wait_for(count)
    assert site.server.most_connections == connections
    assert site.server.sessions <= connections + count // 10, "a session has ten mails"
    eventually(lambda: site.server.open_connections == 0)
    assert " failed" not in site.stop()


@pytest.mark.slow
@pytest.mark.parametrize(("workers", "after_data"), [(1, False), (1, True), (2, False)])
def test_a_limit_on_connections_fails_no_mail(site, workers, after_data):
    site.server.connection_limit = 3
    site.server.limit_after_data = after_data
    site.run(BULK.format(90))
    for _ in range(workers):
        site.start()
    site.wait_for(90)
    assert site.server.refused_for_limit
    assert site.server.most_connections >= 3
    log = site.stop()
    assert " failed" not in log
    assert "is held" not in log.replace("is held back", "")


@pytest.mark.slow
@pytest.mark.parametrize("mailing", [LOOP, BULK])
@pytest.mark.parametrize("limit", ["none", "connections", "rate"])
def test_a_single_mail_overtakes_a_mailing(site, mailing, limit):
    site.server.seconds_per_mail = 2.0 if limit == "none" else 0.3
    site.server.connection_limit = 3 if limit == "connections" else None
    site.configure("EMAIL_QUEUE_RATE = 8" if limit == "rate" else "")
    site.run(mailing.format(300))
    site.start()
    eventually(lambda: len(site.server.received) > 12, timeout=STARTUP_TIMEOUT)
    site.run(RESET)
    before = len(site.server.received)
    eventually(lambda: any(mail.header("Subject") == "Reset" for mail in site.server.received))
    subjects = [mail.header("Subject") for mail in site.server.received]
    assert subjects.index("Reset") - before <= (40 if limit == "none" else 10)


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 2])
def test_a_single_mail_overtakes_a_job_for_each_recipient(site, workers):
    site.server.seconds_per_mail = 0.5
    site.configure("EMAIL_QUEUE_CONNECTIONS = 4")
    site.run("from shop.workers import invite\nfor n in range(200): invite.enqueue(n)")
    for _ in range(workers):
        site.start()

    def invited():
        return sum("".join(worker.written()).count("invited") for worker in site.workers)

    eventually(lambda: invited() == 200 and len(site.server.received) > 12, invited, STARTUP_TIMEOUT)
    site.run(RESET)
    before = len(site.server.received)
    assert before < 150, "the mailing is almost over"
    eventually(lambda: any(mail.header("Subject") == "Reset" for mail in site.server.received))
    subjects = [mail.header("Subject") for mail in site.server.received]
    assert subjects.index("Reset") - before <= 3 * 4 * workers


@pytest.mark.slow
def test_a_slow_mail_holds_up_no_other(site):
    site.server.fault = lambda stage, mail: SILENT if mail.rcpt_tos == ["slow@example.com"] else ""
    site.run(f"mail.send_mail('Hi', '', None, ['slow@example.com'])\n{LOOP.format(20)}")
    site.start("worker", "--grace", "0")
    site.wait_for(20)


ADMINS_ON_THE_ROOT_LOGGER = """
ADMINS = ["ops@example.com"]
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {
        "admins": {"class": "django.utils.log.AdminEmailHandler", "level": "ERROR"},
        "file": {"class": "logging.FileHandler", "filename": "errors.log", "level": "ERROR"},
    },
    "root": {"handlers": ["admins", "file"]},
}
"""


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 2])
def test_a_refused_report_is_not_reported_by_mail(site, workers):
    site.server.fault = lambda stage, mail: "550 5.1.1 unknown" if stage == "RCPT" else ""
    site.configure(ADMINS_ON_THE_ROOT_LOGGER)
    site.run(RESET)
    for _ in range(workers):
        site.start()
    # The reset is reported twice: by the receiver, and as a dead letter. Both reports are refused.
    log = site.folder / "errors.log"
    eventually(lambda: log.read_text().count("is a dead letter") >= 3, log.read_text, STARTUP_TIMEOUT)
    site.server.fault = lambda stage, mail: ""
    site.run(RESET)
    eventually(lambda: True in site.outcomes())
    site.stop()
    assert site.outcomes() == [False, False, False, True]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "flags"),
    [(f"{BULK.format(40)}\n{LOOP.format(40)}", ()), (LOOP.format(80), ("--processes", "2", "--threads", "8"))],
    ids=["both queues in one process", "one queue in a pool of two"],
)
def test_a_worker_keeps_to_the_rate(site, code, flags):
    site.configure("EMAIL_QUEUE_RATE = 20")
    site.run(code)
    site.start("worker", *flags)
    site.wait_for(80)
    arrivals = sorted(mail.at for mail in site.server.received)
    assert arrivals[-1] - arrivals[0] >= 75 / 20


@pytest.mark.slow
def test_a_wrong_password_is_probed_by_single_mails_and_listed_as_a_problem(site):
    site.server.password = "changed"
    site.run(f"{BULK.format(60)}\n{RESET}")
    site.start()
    eventually(lambda: len(site.server.refused_logins) >= 3, timeout=STARTUP_TIMEOUT)
    first, second, third = site.server.refused_logins[:3]
    assert second - first >= 1
    assert third - second >= 3
    assert "Username and Password not accepted" in site.problems()
    site.server.password = "right"
    site.wait_for(61)
    assert "not accepted" not in site.problems()


@pytest.mark.slow
@pytest.mark.parametrize(("connections", "count"), [(16, 300), (1, 60)])
def test_a_mail_that_alone_gets_a_reply_about_the_account_is_retried_alone(site, connections, count):
    site.configure(f"EMAIL_QUEUE_CONNECTIONS = {connections}")
    refusal = "554 5.7.1 Relay access denied"
    site.server.fault = lambda stage, mail: refusal if mail.rcpt_tos == ["odd@example.org"] else ""
    site.run(f"mail.send_mail('Hi', '', None, ['odd@example.org'])\n{LOOP.format(count)}")
    site.start("worker")
    site.wait_for(count)
    eventually(lambda: "attempt 1 failed" in "".join(site.workers[0].written()), timeout=STARTUP_TIMEOUT)


TWO_MAILERS = """
OURS, HERE = "postroom.processors.email.EmailBackend", {{"host": "127.0.0.1", "port": {port}, "username": "shop"}}
MAILERS = {{
    "default": {{"BACKEND": OURS}},
    "news": {{"BACKEND": OURS, "OPTIONS": {{"mailer": "provider"}}}},
    "smtp": {{"OPTIONS": HERE | {{"password": "right"}}}},
    "provider": {{"OPTIONS": HERE | {{"password": "wrong"}}}},
}}
"""


@pytest.mark.slow
def test_a_mailer_that_waits_holds_up_no_other(site):
    site.configure(mailers=TWO_MAILERS)
    site.run("for n in range(20): mail.send_mail('News', '', None, [f'{n}@example.com'], using='news')")
    site.start()
    eventually(lambda: len(site.server.refused_logins) >= 4, timeout=STARTUP_TIMEOUT)
    site.run(RESET)
    sent_at = time.time()
    site.wait_for(1)
    assert site.server.received[0].at - sent_at < 10, "the pause lasts 27 s"
    assert len(site.server.refused_logins) == 4
    assert "Jobs for provider are waiting" in site.problems()


@pytest.mark.slow
@pytest.mark.parametrize(("workers", "stage"), [(1, "DATA"), (2, "RCPT")])
def test_a_limit_in_unknown_words_is_charged_to_the_account(site, workers, stage):
    refusal = "550 5.7.0 Kontingent aufgebraucht"
    site.server.fault = lambda at, mail: refusal if at == stage and len(site.server.received) >= 5 else ""
    site.run(BULK.format(60))
    for _ in range(workers):
        site.start()
    eventually(lambda: refusal in site.problems(), timeout=STARTUP_TIMEOUT)
    site.server.fault = lambda at, mail: ""
    site.wait_for(60)
