"""The apps for inbound mail and for errors under real workers."""

import json
import socket
from contextlib import closing

import pytest

from testbed.waiting import STARTUP_TIMEOUT, eventually
from tests import forked
from tests.django_projects.projects import ROOT, environment

pytestmark = pytest.mark.slow

SETTINGS = """
import json, logging, sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration
from postroom.processors.errors.transport import QueueTransport

SECRET_KEY = "for tests"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "postroom.django", "shop"]
INSTALLED_APPS += ["postroom.processors.{app}"]
DATABASES = json.loads({databases!r})
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
POSTROOM = {{"BROKER": {broker!r}, "PUBLISH_TIMEOUT": 30}}
INBOUND_MAIL_DOMAIN, INBOUND_MAIL = "reply.example.com", {{"shop.Order": "shop.workers.receive"}}
ERRORS_MAIL_TO = ["ops@example.com"]
if "{app}" == "errors":
    integrations = [LoggingIntegration(event_level=logging.ERROR)]
    sentry_sdk.init(transport=QueueTransport(), integrations=integrations, auto_enabling_integrations=False)
"""
MODELS = """
from django.db import models

class Counting(models.Manager):  # PostgreSQL cannot lock the rows of such a query.
    def get_queryset(self):
        return super().get_queryset().annotate(lines=models.Count("line"))

class Order(models.Model):
    notes = models.TextField(default="")
    objects = Counting()

class Line(models.Model):
    order = models.ForeignKey(Order, models.CASCADE)

class Router:
    def db_for_write(self, model, **hints):
        return "orders" if model._meta.app_label == "shop" else None
    db_for_read = db_for_write
"""
WORKERS = """
import logging, os, time
from django.db import connection
from postroom import Bury, Retry, current_event, job
from postroom.processors.errors.signals import errors_reported

def note(text):
    with open("notes", "a") as notes:
        notes.write(f"{text}\\n")

def receive(order, mail):
    if mail.text == "slow":
        note("began")
        while not os.path.exists("go"):
            time.sleep(0.05)
    if mail.text == "flaky" and current_event().attempt == 1:
        raise Retry(delay=1)
    if mail.text == "bad":
        raise Bury("it is bad")
    order.notes += f"{mail.text} "
    time.sleep(0.05)  # so that two mails would overlap
    order.save()
    note(order.notes.strip())

@job(max_attempts=1)
def post():
    logging.error("the chat is slow")
    note("job failed")
    raise OSError("the chat is away")

def tell_chat(errors, **more):
    for error in errors:
        note(f"{error} in a transaction" if connection.in_atomic_block else error)
    if os.path.exists("chat is away"):
        post.enqueue()
        raise OSError("the chat is away")

errors_reported.connect(tell_chat)
"""
PRELUDE = """
import django, logging
django.setup()
from django.core.management import call_command
from shop.models import Order
"""
INBOUND = """
from postroom.processors.inbound_mail.accept import accept
from postroom.processors.inbound_mail.addresses import address_for

def answer(key, text):
    order, _ = Order.objects.get_or_create(pk=key)
    (reply,) = accept("ada@example.com", [address_for(order)], f"From: ada@example.com\\n\\n{text}".encode())
    assert reply.startswith("250"), reply
"""
WITHOUT_KEYS = """
import json, time
from postroom.base.wire.message import Message
from postroom.core.runtime.runtime import broker

Order.objects.create(pk=1)
for number in range(10):
    mail = {"sender": "", "subject": "", "text": str(number)}
    body = json.dumps({"target": {"model": "shop.Order", "key": 1, "user": None}, "mail": mail})
    broker().publish("inbound_mail_parsed", [Message(f"old{number}", body.encode(), {}, time.time())], 0, 30)
"""
REPORT = """
from postroom.processors.errors import collect
from postroom.processors.errors.models import ErrorKind, ErrorMail
def report(message):
    ErrorMail.objects.update(planned=0)  # as if ten minutes had passed
    collect.collect({"message": message})
    collect.publish_errors()
"""
POSTGRES = pytest.param("postgres", marks=pytest.mark.postgres)


class Site:
    """A Django project whose receivers write what they get into a file."""

    def __init__(self, folder):
        self.folder = folder
        self.workers = []
        self._environment = environment(DJANGO_SETTINGS_MODULE="shop.settings", PYTHONPATH=f"{folder}:{ROOT}")
        (folder / "shop").mkdir()
        (folder / "notes").touch()
        for name, content in {"__init__": "", "models": MODELS, "workers": WORKERS}.items():
            (folder / f"shop/{name}.py").write_text(content)

    def install(self, app, databases, broker="sqlite:///queues.db", more=""):
        settings = SETTINGS.format(app=app, databases=json.dumps(databases), broker=broker)
        (self.folder / "shop/settings.py").write_text(settings + more)
        self.run(f"for name in {[*databases]}: call_command('migrate', database=name, run_syncdb=True, verbosity=0)")

    def run(self, code):
        finished = forked.run(["-c", PRELUDE + code], self.folder, self._environment)
        assert finished.returncode == 0, finished.stderr
        return finished.stdout.strip()

    def start(self, count=1):
        for _ in range(count):
            self.workers.append(forked.start(["-m", "django", "postroom", "worker"], self.folder, self._environment))

    def notes(self):
        return (self.folder / "notes").read_text().splitlines()

    def wait_for(self, note):
        eventually(lambda: note in self.notes(), self.notes, STARTUP_TIMEOUT)

    def stop(self):
        """Stops the workers, and returns their log."""
        (self.folder / "go").touch()
        for worker in self.workers:
            worker.terminate()
        log = "".join("".join(worker.communicate(timeout=STARTUP_TIMEOUT)) for worker in self.workers)
        self.workers.clear()
        return log


@pytest.fixture
def site(tmp_path):
    site = Site(tmp_path)
    yield site
    print(site.stop())


@pytest.mark.parametrize(
    ("database", "broker"),
    [
        ("sqlite", "sqlite:///queues.db"),
        pytest.param("postgres", "database", marks=pytest.mark.postgres),
        pytest.param("postgres", "rabbitmq", marks=[pytest.mark.postgres, pytest.mark.rabbitmq]),
    ],
    indirect=["database"],
)
def test_two_workers_keep_all_answers_about_an_object_in_order(database, broker, site, request):
    if broker == "rabbitmq":
        broker = request.getfixturevalue("rabbit_vhost")
    site.install("inbound_mail", {"default": database.django}, broker)
    site.start(2)
    texts = ["flaky", *map(str, range(12))]
    site.run(INBOUND + f"for text in {texts}: answer(1, text)")
    site.wait_for(" ".join(texts))
    assert "locked" not in site.stop()


@pytest.mark.parametrize("database", [POSTGRES], indirect=True)
@pytest.mark.parametrize("routed_to", ["sqlite", "postgres"])
def test_two_workers_lose_no_answer_that_was_stored_without_a_key(database, routed_to, site):
    databases = {"default": database.django, "orders": database.django}
    if routed_to == "sqlite":
        databases["orders"] = {"ENGINE": "django.db.backends.sqlite3", "NAME": "orders.db"}
    site.install("inbound_mail", databases, more="DATABASE_ROUTERS = ['shop.models.Router']")
    site.start(2)
    site.run(WITHOUT_KEYS)
    eventually(lambda: len(site.notes()) == 10, site.notes, STARTUP_TIMEOUT)
    assert sorted(site.run("print(Order.objects.get().notes)").split()) == [*"0123456789"]
    assert "failed" not in site.stop()


@pytest.mark.parametrize("database", [POSTGRES], indirect=True)
def test_a_slow_answer_and_the_burst_behind_it_delay_no_other_object(database, site):
    site.install("inbound_mail", {"default": database.django}, "database")
    site.start()
    site.run(INBOUND + "answer(1, 'slow')\nfor number in range(50): answer(1, number)\nanswer(2, 'other')")
    site.wait_for("other")
    assert sorted(site.notes()) == ["began", "other"]


@pytest.mark.parametrize("database", [POSTGRES], indirect=True)
def test_an_object_is_locked_while_its_answer_is_received(database, site):
    site.install("inbound_mail", {"default": database.django}, "database")
    site.start()
    site.run(INBOUND + "answer(1, 'slow')")
    site.wait_for("began")
    free_rows = "Order._base_manager.select_for_update(skip_locked=True)"
    assert site.run(f"from django.db import transaction\nwith transaction.atomic(): print(len({free_rows}))") == "0"
    site.run("from shop.models import Line\nLine.objects.create(order_id=1)")


@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
def test_a_buried_answer_releases_its_object(database, site):
    site.install("inbound_mail", {"default": database.django})
    site.start()
    site.run(INBOUND + "answer(1, 'bad')\nanswer(1, 'good')")
    site.wait_for("good")


@pytest.mark.parametrize("database", ["sqlite", POSTGRES], indirect=True)
def test_a_silent_mail_server_delays_no_other_error(database, site):
    with closing(socket.create_server(("127.0.0.1", 0))) as server:
        server.settimeout(STARTUP_TIMEOUT)
        more = f"EMAIL_HOST, EMAIL_PORT = {server.getsockname()}"
        site.install("errors", {"default": database.django}, more=more)
        site.start()
        connections = []
        for message in ("first", "second", "third"):
            site.run(REPORT + f"report({message!r})")
            site.wait_for(message)
            connections.append(server.accept()[0])
        for connection in connections:
            connection.close()
    assert site.notes() == ["first", "second", "third"]


@pytest.mark.parametrize("database", ["sqlite", POSTGRES], indirect=True)
def test_two_workers_announce_an_error_once(database, site):
    more = "EMAIL_BACKEND = 'django.core.mail.backends.console.EmailBackend'"
    site.install("errors", {"default": database.django}, more=more)
    site.run(
        REPORT + "from postroom import queue_json_publish\n"
        "ErrorKind.objects.create(kind='k', title='first', first_seen=1, last_seen=1, count=1, news='new')\n"
        "for _ in range(40): queue_json_publish('error_news', {'about': 'site'})\n"
    )
    site.start(2)
    site.wait_for("first")
    site.run(REPORT + "report('second')")
    site.wait_for("second")
    log = site.stop()
    assert site.notes() == ["first", "second"]
    assert log.count("Subject: New error: first") == 1
    assert "failed" not in log


@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
def test_a_failing_notification_is_not_reported(database, site):
    (site.folder / "chat is away").touch()
    (site.folder / "shop/backends.py").write_text(
        "from postroom import Bury\nfrom shop.workers import note\n"
        "class Refusing:\n"
        "    def __init__(self, **options): pass\n"
        "    def send_messages(self, messages): note('mail failed'); raise Bury('refused')\n"
    )
    site.install("errors", {"default": database.django}, more="EMAIL_BACKEND = 'shop.backends.Refusing'")
    site.start()
    site.run(REPORT + "report('first')")
    site.wait_for("mail failed")
    site.wait_for("job failed")
    site.stop()  # A worker that stops publishes the errors that it has collected.
    site.start()
    site.run(REPORT + "report('second')")
    site.wait_for("second")
    assert site.run(REPORT + "print(sorted(map(str, ErrorKind.objects.all())))") == "['first', 'second']"
