"""Causes one fault after another in a running system.

Held if for each fault a check reports it in time, with a text that names the queue, the symptom and the next command,
and if all checks are OK again when it is fixed. Flags shorten limits that would take minutes.
"""

import contextlib
import json
import sqlite3
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager
from typing import Any

import psycopg
from msgspec import Struct

from postroom.base.wire.message import Message, new_id
from postroom.core.outbox.connection import write
from testbed.postgres import Postgres
from testbed.proxy import Proxy
from testbed.result import Result, progress
from testbed.scene import ROOT, Scene, kill, scene, until
from testbed.swallow import Swallower
from testbed.waiting import TIMEOUT

QUEUE = "night"
ALARM = "low on memory or disk"


class Fault(Struct):
    """``check``: what is to fire; ``symptom``: words of its text; ``within``: seconds."""

    name: str
    check: tuple[str, ...]
    symptom: str
    within: float
    put: AbstractContextManager[None]


class Night:
    """The system: a broker, one consumer, which reaches it through ``way``, and the faults that every broker has."""

    def __init__(self, here: Scene, way: Swallower | Proxy) -> None:
        assert here.server is not None
        self.here, self.server, self.way = here, here.server, way
        self.broker = here.broker()
        self.consumer = self._start()
        self.checks = ["consumers", "queues", "worker"]

    def _start(self) -> subprocess.Popen[bytes]:
        url = self.here.url.replace(f":{self.server.port}", f":{self.way.port}")
        return self.here.consumer("soaks.apps.night", POSTROOM_BROKER=url)

    def publish(self, *what: str) -> None:
        bodies = [json.dumps({"do": each}).encode() for each in what]
        self.broker.publish(QUEUE, [Message(new_id(), body, {}, time.time()) for body in bodies], 0, 10)

    def check(self, *words: str) -> tuple[int, str]:
        """The exit status and the first line."""
        done = subprocess.run(
            [sys.executable, "-m", "postroom", "check", *words, "--app", "soaks.apps.night"],
            cwd=ROOT,
            env=self.here.environment(),
            capture_output=True,
            text=True,
            timeout=TIMEOUT,
        )
        return done.returncode, (done.stdout.splitlines() or [done.stderr])[0]

    def well(self, *checks: str) -> bool:
        """These checks are, or all."""
        return all(self.check(what)[0] == 0 for what in checks or self.checks)

    @contextlib.contextmanager
    def stopped(self) -> Iterator[None]:
        self.consumer.terminate()
        self.consumer.wait(TIMEOUT)
        yield
        self.consumer = self._start()

    @contextlib.contextmanager
    def stuck(self) -> Iterator[None]:
        self.publish("hang", "ok", "ok", "ok")
        yield
        (self.here.folder / "gate").touch()

    @contextlib.contextmanager
    def poison(self) -> Iterator[None]:
        self.publish(*["bad"] * 50)
        yield
        until(lambda: self.broker.figures(QUEUE).dead == 50, TIMEOUT)
        self.broker.purge_dead(QUEUE)

    @contextlib.contextmanager
    def slow_database(self) -> Iterator[None]:
        slow = self.here.folder / "slow"
        slow.touch()
        self.publish(*["ok"] * 30)
        yield
        slow.unlink()

    @contextlib.contextmanager
    def down(self) -> Iterator[None]:
        self.server.kill()
        yield
        self.server.start()

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        self.broker.pause(QUEUE)
        yield
        self.broker.resume(QUEUE)

    @contextlib.contextmanager
    def nobody_relays(self) -> Iterator[None]:
        application = ("--app", "soaks.apps.night")
        self.here.start("-m", "postroom", "relay", "--create-tables", *application).wait(TIMEOUT)
        with self.stopped():  # the consumer is the only relay
            with contextlib.closing(sqlite3.connect(self.here.folder / "night.db")) as connection:
                write(connection, QUEUE, [Message(new_id(), b'{"do": "ok"}', {}, time.time())], 0)
                connection.commit()
            yield
        self.checks.append("outbox")

    def faults(self, short: bool) -> list[Fault]:
        quick = [
            Fault("slow database", ("queues", "--burst", "1,3"), " behind.", 20, self.slow_database()),
            Fault("worker stopped", ("consumers",), "No worker is running", 10, self.stopped()),
            Fault("poison flood", ("queues",), "dead letters", 10, self.poison()),
            Fault("paused and forgotten", ("consumers",), "paused", 10, self.paused()),
        ]
        if short:
            return quick
        return [
            *quick,
            Fault(
                "no relay",
                ("outbox", "--warning", "2"),
                "is 2 seconds. No relay is running",
                40,
                self.nobody_relays(),
            ),
            Fault("worker stuck", ("queues", "--stuck", "3"), "No job has finished for", 20, self.stuck()),
            Fault("broker down", ("consumers",), "cannot connect", 15, self.down()),
            *self.own_faults(),
        ]

    def own_faults(self) -> list[Fault]:
        """Those of this broker."""
        raise NotImplementedError


class OnRabbitMQ(Night):
    def __init__(self, here: Scene) -> None:
        self.node, self.swallower = here.node, Swallower(here.node.port)
        super().__init__(here, self.swallower)

    def own_faults(self) -> list[Fault]:
        return [
            Fault("wrong password", ("consumers",), "the login of user", 10, self.other_password()),
            Fault("broker alarm", ("worker",), ALARM, 15, self.memory_alarm()),
            Fault("disk nearly full", ("worker",), ALARM, 20, self.disk_alarm()),
            Fault("worker deaf", ("worker",), "answered within", 20, self.deaf()),
        ]

    @contextlib.contextmanager
    def other_password(self) -> Iterator[None]:
        self.node.control("change_password", "guest", "another")
        yield
        self.node.control("change_password", "guest", "guest")

    @contextlib.contextmanager
    def memory_alarm(self) -> Iterator[None]:
        self.node.set_memory("{absolute, 1000000}")
        yield
        self.node.set_memory("0.6")

    @contextlib.contextmanager
    def disk_alarm(self) -> Iterator[None]:
        self.node.control("set_disk_free_limit", "100000GB")
        yield
        self.node.control("set_disk_free_limit", "50MB")

    @contextlib.contextmanager
    def deaf(self) -> Iterator[None]:
        self.swallower.swallowing = True
        self.publish("ok", "ok")
        yield
        self.swallower.swallowing = False
        kill(self.consumer.pid)
        self.consumer = self._start()


class OnPostgreSQL(Night):
    """With a role of its own, which may be shut out."""

    def __init__(self, here: Scene) -> None:
        assert isinstance(here.server, Postgres)
        self.postgres, self.proxy = here.server, Proxy(here.server.port)
        self.postgres.create_role("night")
        self.postgres.execute("GRANT CREATE ON DATABASE queues TO night")
        here.url = self.postgres.address("queues", "night")
        super().__init__(here, self.proxy)

    def own_faults(self) -> list[Fault]:
        return [
            Fault("login refused", ("consumers",), "is not permitted to log in", 10, self.shut_out()),
            Fault("too many connections", ("consumers",), "cannot connect", 15, self.full()),
            Fault("worker deaf", ("worker",), "answered within", 20, self.deaf()),
        ]

    @contextlib.contextmanager
    def shut_out(self) -> Iterator[None]:
        self.postgres.execute("ALTER ROLE night NOLOGIN")
        yield
        self.postgres.execute("ALTER ROLE night LOGIN")

    @contextlib.contextmanager
    def full(self) -> Iterator[None]:
        with contextlib.ExitStack() as others:
            with contextlib.suppress(psycopg.OperationalError):
                while True:
                    others.enter_context(contextlib.closing(psycopg.connect(self.here.url)))
            yield

    @contextlib.contextmanager
    def deaf(self) -> Iterator[None]:
        self.proxy.hold()
        self.publish("ok", "ok")
        yield
        self.proxy.heal()


def run(result: Result, brokers: list[str], short: bool) -> None:
    """All faults; four in the short form, where a check has more time to fire: the machine may be busy."""
    for broker in brokers:
        with scene(broker) as here:
            _soak((OnPostgreSQL if broker == "postgresql" else OnRabbitMQ)(here), short, result, broker)


def _soak(night: Night, short: bool, result: Result, broker: str) -> None:
    if not until(night.well, TIMEOUT):
        progress(night.here.log()[-2000:])
    fired: dict[str, Any] = {}
    silent = unclear = unmended = 0
    for fault in night.faults(short):
        with fault.put:
            began, text, status = time.monotonic(), "", 0
            while fault.symptom not in text and time.monotonic() - began < (TIMEOUT if short else fault.within):
                status, text = night.check(*fault.check)
            took = time.monotonic() - began
        heard = status != 0 and fault.symptom in text
        clear = f"{QUEUE}: " in text and "; next: " in text
        mended = until(lambda: night.well(*fault.check[:1] if short else ()), TIMEOUT)  # noqa: B023
        silent, unclear, unmended = silent + (not heard), unclear + (not clear), unmended + (not mended)
        fired[fault.name] = {"after": round(took, 1), "status": status, "text": text.partition(" | ")[0]}
        progress(f"night: {fault.name}: {took:.1f} s: {text}")
        if not mended:
            progress(f"not well afterwards: {[night.check(each)[1] for each in night.checks]}")
    unmended += short and not until(night.well, TIMEOUT)
    if unmended:
        progress(night.here.log()[-4000:])
    night.way.close()
    night.broker.close()
    result.note(**{f"{broker}_fired": fired})
    result.at_least(f"{broker}_faults", len(fired), 4 if short else 10)
    result.at_most(f"{broker}_silent", silent, 0)
    result.at_most(f"{broker}_unclear", unclear, 0)
    result.at_most(f"{broker}_not_well_afterwards", unmended, 0)
