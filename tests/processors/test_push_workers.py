"""The push app under real workers, with services that are slow, silent or refuse its credentials."""

import json
import shutil
import sqlite3
import subprocess
import sys
import time
from collections import Counter
from contextlib import closing

import pytest

from testbed.postgres_proxy import PostgresProxy
from testbed.push_services import API_DISABLED, APNS, FCM, GOOGLE_LOGIN, MOZILLA, PushServices, Reply
from testbed.scene import PRODUCT, ROOT, scene
from testbed.waiting import STARTUP_TIMEOUT, eventually

pytestmark = pytest.mark.slow

PREAMBLE = """
import django, json, sys, time
django.setup()
from django.core.management import call_command
from django.db import transaction
from postroom.processors.push.devices import register_apns, register_browser, register_fcm
from postroom.processors.push.notifications import Notification, push
for line in sys.stdin:
    exec(json.loads(line))
    print(flush=True)
"""
WORKER = ("worker",)
PROCESS_QUEUE = ("process_queue", "--all")
WAITING = "SELECT count(*) FROM postroom.claims"
IPHONE, ANDROID = "a1" * 32, "installation-of-ada"
PROMPT = 2.0
"""Seconds within which a single push must arrive."""


class Site:
    """A Django project with a process that runs lines of code, and workers."""

    def __init__(self, here, services, **settings):
        self.here = here
        self.services = services
        self.workers = []
        self._environment = {
            "DJANGO_SETTINGS_MODULE": "push_settings",
            "PUSH_SETTINGS": json.dumps(services.settings | settings),
            "PYTHONPATH": f"{PRODUCT}:{here.folder}",
            **services.environment,
        }
        shutil.copy(ROOT / "soaks/apps/push_settings.py", here.folder)
        self._shell = here.talk_to("-c", PREAMBLE, **self._environment)
        self.run("call_command('migrate', verbosity=0)")

    def run(self, code):
        self._shell.stdin.write(json.dumps(code) + "\n")
        self._shell.stdin.flush()
        assert self._shell.stdout.readline()

    def register(self, kind, count):
        """Gives each of the users from 0 to ``count`` a device."""
        if kind == "browser":
            addresses = [self.services.subscription(str(number)) for number in range(count)]
        else:
            addresses = [f"{number:064x}" for number in range(count)]
        self.run(f"with transaction.atomic(): [register_{kind}(*pair) for pair in enumerate({addresses})]")

    def start(self, command=WORKER, count=1):
        for _ in range(count):
            program = (sys.executable, "-m", "django", "postroom", *command)
            self.workers.append(self.here.start_program(*program, cwd=self.here.folder, **self._environment))
        eventually(lambda: self.here.log().count("consuming") >= count, self.here.log, STARTUP_TIMEOUT)

    def count(self, title):
        return len({delivery.address for delivery in self.services.received if delivery.title == title})

    def wait_for(self, title, count=1):
        eventually(lambda: self.count(title) >= count, lambda: self.here.log()[-3000:], 60)

    def time_a_single_push(self, title, options=""):
        began = time.monotonic()
        self.run(f"push('ada', Notification({title!r}, {options}))")
        self.wait_for(title)
        return time.monotonic() - began

    def problems(self):
        command = [sys.executable, "-m", "django", "postroom", "check"]
        environment = self.here.environment(**self._environment)
        finished = subprocess.run(command, cwd=self.here.folder, env=environment, capture_output=True, check=False)
        return finished.stdout.decode()

    def stop(self):
        """Stops the workers, and returns their log."""
        self._shell.communicate()
        assert self.here.stop(self.workers) == [0] * len(self.workers)
        return self.here.log()


@pytest.fixture
def services(tmp_path):
    with PushServices(tmp_path) as services:
        yield services


@pytest.fixture
def site(request, services):
    broker = getattr(request, "param", "sqlite")
    if broker == "rabbitmq":
        broker = request.getfixturevalue("rabbit_node")
    with scene(broker) as here:
        yield Site(here, services)


SETUPS = pytest.mark.parametrize(
    ("site", "command", "workers"),
    [
        ("sqlite", WORKER, 1),
        ("sqlite", PROCESS_QUEUE, 2),
        pytest.param("postgresql", WORKER, 2, marks=pytest.mark.postgres),
        pytest.param("rabbitmq", PROCESS_QUEUE, 1, marks=pytest.mark.rabbitmq),
    ],
    indirect=["site"],
    ids=["sqlite-worker", "sqlite-two-process_queue", "postgresql-two-workers", "rabbitmq-process_queue"],
)


@SETUPS
def test_a_single_push_overtakes_an_announcement(site, command, workers):
    site.register("apns", 800)
    site.run(f"register_apns('ada', {IPHONE!r})")
    site.start(command, workers)
    site.services.latency = 5.0  # On a busy machine, the first single push needs 2 s to open its connections.
    site.run("push(range(800), Notification('News'))")
    site.wait_for("News", 100)
    assert site.time_a_single_push("Message") < site.services.latency
    assert site.count("News") < 500
    site.services.latency = 0.0
    site.wait_for("News", 800)
    assert " failed" not in site.stop()
    assert len(site.services.received) == 801


def test_a_single_push_overtakes_a_loop_of_pushes(site):
    site.register("apns", 1500)
    site.run(f"register_apns('ada', {IPHONE!r})")
    site.services.latency = 0.7
    site.run("with transaction.atomic(): [push(user, Notification('News')) for user in range(1500)]")
    site.run("django.core.signals.request_started.send(None)")
    site.start()
    site.wait_for("News", 100)
    site.time_a_single_push("Message")
    assert site.count("News") < 1000


@SETUPS
def test_a_silent_host_delays_no_other_service(site, command, workers):
    asked = []
    site.register("browser", 400)
    site.run(f"register_apns('ada', {IPHONE!r})")
    site.start(command, workers)
    site.time_a_single_push("Connect")
    site.services.fault = lambda request: (asked.append(1) or Reply(silent=True)) if request.host == MOZILLA else None
    site.run("push(range(400), Notification('News'))")
    eventually(lambda: len(asked) >= 90, site.here.log)
    assert site.time_a_single_push("Message") < PROMPT
    eventually(lambda: "did not answer in time" in site.problems(), site.problems, 40)
    assert site.time_a_single_push("Another message") < PROMPT
    assert " failed" not in site.here.log()
    site.services.fault = lambda request: None
    site.wait_for("News", 400)
    # A request that times out after the service has answered a later one is charged to its device.
    failures = [line for line in site.stop().splitlines() if " failed" in line]
    assert all("attempt 1 failed" in line and "did not answer in time" in line for line in failures), failures


@pytest.mark.parametrize(
    ("kind", "host", "reply", "words"),
    [
        ("fcm", GOOGLE_LOGIN, Reply(400, {"error": "invalid_grant"}), "PUSH_FCM_ACCOUNT"),
        ("fcm", FCM, Reply(429, {"error": {"status": "RESOURCE_EXHAUSTED"}}, {"retry-after": "3"}), FCM),
        ("fcm", FCM, API_DISABLED, "it is disabled"),
        ("apns", APNS, Reply(403, {"reason": "InvalidProviderToken"}), "PUSH_APNS_KEY"),
        ("apns", APNS, Reply(400, {"reason": "DeviceTokenNotForTopic"}), "PUSH_APNS_TOPIC"),
        ("browser", MOZILLA, Reply(401), "PUSH_CONTACT"),
    ],
    ids=["revoked account", "quota", "disabled API", "wrong key", "wrong topic", "wrong contact"],
)
def test_a_shared_failure_is_charged_to_the_service(site, kind, host, reply, words):
    asked = Counter()

    def fault(request):
        asked[request.host] += 1
        return reply if request.host == host else None

    site.services.fault = fault
    site.register(kind, 200)
    site.run(f"register_fcm('ada', {ANDROID!r})" if kind == "apns" else f"register_apns('ada', {IPHONE!r})")
    site.start()
    site.run("push(range(200), Notification('News'))")
    eventually(lambda: "the notifications for" in site.here.log(), site.here.log)
    assert site.time_a_single_push("Message") < PROMPT
    eventually(lambda: words in site.problems(), site.problems, 40)
    assert asked[host] <= (5 if host == GOOGLE_LOGIN else 115), "100 on their way, four more until the pause, probes"
    site.services.fault = lambda request: None
    site.wait_for("News", 200)
    log = site.stop()
    assert " failed" not in log
    assert "buried" not in log


def test_two_workers_leave_each_device_with_the_newest(site):
    site.register("apns", 10)
    site.start(count=2)
    site.services.latency = 0.05
    site.run("for n in range(40): push(range(10), Notification(str(n), tag='score', badge=n)); time.sleep(0.02)")
    site.wait_for("39", 10)
    site.stop()
    for number in range(10):
        titles = [int(each.title) for each in site.services.received if each.address == f"{number:064x}"]
        assert titles == sorted(titles)
    with closing(sqlite3.connect(site.here.folder / "site.db")) as database:
        assert not database.execute("SELECT * FROM push_in_flight").fetchall()


@pytest.mark.parametrize("database", [pytest.param("postgres", marks=pytest.mark.postgres)], indirect=True)
def test_the_statements_of_a_single_push(database, services):
    """The application's PostgreSQL is the broker. The cheapest push counts, because workers also poll and clean
    up."""
    with PostgresProxy(int(database.django["PORT"])) as proxy, scene(proxy.through(database.url)) as here:
        site = Site(here, services, DATABASES={"default": database.django | {"PORT": proxy.port}})
        site.run(f"register_apns(7, {IPHONE!r})")
        site.start()
        costs = []
        observer = database.connect()
        observer.autocommit = True
        for number in range(1, 9):
            proxy.take()
            site.run(f"push(7, Notification('{number}', tag='chat', badge=1))")
            site.wait_for(str(number))
            eventually(lambda: not observer.execute(WAITING).fetchone()[0])
            costs.append([statement for trip in proxy.take() for statement in trip.statements])
        observer.close()
        site.stop()
    cheapest = min(costs, key=len)
    assert len(cheapest) <= 21, "\n".join(cheapest)
