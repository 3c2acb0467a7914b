"""Flows of 50 steps run while consumers, executors and the broker are killed. Steps run one by one and in parallel,
fail once or always, and write to the application's database; flows sleep, and wait for notifications and other flows.

Held if each flow that was started has ended once, with the right result; if each step's effect in the database is
there exactly once; and if nothing is left over: no event, no dead letter, and nothing remembered but how each flow
ended.
"""

import json
import random
import sqlite3
import subprocess
import time
from collections import Counter
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from typing import Any

from msgspec import Struct

from benchmarks.result import Result, progress
from benchmarks.scene import Scene, database_of, executors_of, kill, kill_and_start, scene, until
from postroom.brokers.base import Figures, MissingQueue
from testbed.database import Database
from testbed.postgres import Postgres
from testbed.waiting import STARTING

QUEUES = ("imports", "imports.steps", "photos", "photos.steps")
CONSUMERS = 2
DATABASES = {"sqlite": "sqlite", "postgresql": "postgres", "rabbitmq": "postgres"}
"""The application's, for each broker. With PostgreSQL it is the broker."""


class Plan(Struct):
    """``kills``: of consumers and executors, during ``seconds``, in which the flows are started too. ``restarts``: of
    the broker, if it is a server."""

    flows: int
    seconds: float
    kills: int
    restarts: int


LONG = Plan(200, 90, 30, 2)
SHORT = Plan(10, 2, 2, 0)


def run(short: bool = False, broker: str = "sqlite") -> Result:
    """200 flows, 30 kills and two restarts of the broker; in the short form 10 flows and 2 kills."""
    result = Result(f"flows-{broker}")
    with scene(broker) as here, database_of(DATABASES[broker], here) as (database, server):
        in_database = here.server is server is not None
        _Soak(here, database, in_database, SHORT if short else LONG, result).run()
    return result


class _Soak:
    def __init__(self, here: Scene, database: Database, in_database: bool, plan: Plan, result: Result) -> None:
        self._here = here
        self._database = database
        self._plan = plan
        self._result = result
        self._chance = random.Random(7)
        self._kills: Counter[str] = Counter()
        self._environment = {
            "DJANGO_SETTINGS_MODULE": "benchmarks.apps.catalogue.settings",
            "SHOP_DATABASE": json.dumps(database.django),
            **({"POSTROOM_BROKER": ""} if in_database else {}),  # then it is as the project's settings say
        }

    def run(self) -> None:
        here, plan = self._here, self._plan
        if self._start("-m", "django", "migrate", "--run-syncdb", "-v0").wait(STARTING) != 0:
            raise RuntimeError(f"migrate failed:\n{here.log()[-3000:]}")
        relay = self._postroom("relay")
        self._consumers = [self._consumer() for _ in range(CONSUMERS)]
        until(lambda: all(executors_of(consumer.pid) for consumer in self._consumers), STARTING)
        ordering = self._start("-m", "benchmarks.apps.catalogue.order", str(plan.flows), str(plan.seconds))
        self._kill_for_long()
        ordered = until(lambda: ordering.poll() == 0, 2 * STARTING)
        start = time.monotonic()
        ended = until(self._nothing_waits, 300)
        self._result.note(ended_after=round(time.monotonic() - start, 1))
        self._compare()
        statuses = here.stop(self._consumers)
        relay.terminate()
        statuses.append(relay.wait(STARTING))
        self._result.at_most("bad_exits", sum(status != 0 for status in statuses), 0)
        if not (ordered and ended and self._result.held):
            progress(f"ordered: {ordered}, ended: {ended}, exit statuses: {statuses}")
            progress(here.log()[-6000:])

    def _start(self, *arguments: str) -> "subprocess.Popen[bytes]":
        return self._here.start(*arguments, **self._environment)

    def _postroom(self, *arguments: str) -> "subprocess.Popen[bytes]":
        return self._start("-m", "postroom", *arguments, "--app", "django")

    def _consumer(self) -> "subprocess.Popen[bytes]":
        return self._postroom("process_queue", "--all")

    def _kill_for_long(self) -> None:
        plan, server = self._plan, self._here.server
        restarts = [plan.kills * number // (plan.restarts + 1) for number in range(1, plan.restarts + 1)]
        away: list[Future[None]] = []
        start = time.monotonic()
        with ThreadPoolExecutor() as beside:
            for number in range(1, plan.kills + 1):
                time.sleep(max(0.0, start + number * plan.seconds / plan.kills - time.monotonic()))
                if server is not None and number in restarts:
                    away.append(beside.submit(kill_and_start, server))  # others die while it is away, too
                    self._kills["broker"] += 1
                self._kill_one()
                if number % 10 == 0:
                    progress(f"{dict(self._kills)}")
            for is_back in away:
                is_back.result()

    def _kill_one(self) -> None:
        """One that is at work, unless there is nothing to do."""
        which = self._chance.randrange(CONSUMERS)
        consumer = self._consumers[which]
        until(lambda: not {*map(str, executors_of(consumer.pid))}.isdisjoint(self._here.effects("runs")), 10)
        kind = self._chance.choice(("consumer", "executor"))
        if kind == "executor":
            kill(self._chance.choice(executors_of(consumer.pid)))
        else:
            kill(consumer.pid)
            consumer.wait()
            self._consumers[which] = self._consumer()
        self._kills[kind] += 1

    def _nothing_waits(self) -> bool:
        """Whether all flows have ended, and no event is on its way."""
        time.sleep(0.5)
        started, ended = (self._read(f"SELECT flow FROM catalogue_{table}") for table in ("started", "ended"))
        waiting = [each.ready + (each.in_hand or 0) + (each.delayed or 0) for each in self._figures()]
        return {*started} <= {*ended} and not any(waiting)

    def _figures(self) -> list[Figures]:
        with closing(self._here.broker()) as broker:
            found = broker.all_figures(QUEUES).values()
        return [each for each in found if not isinstance(each, MissingQueue)]

    def _read(self, query: str, broker: bool = False) -> list[tuple[Any, ...]]:
        """Rows of the application's database, or of the SQLite broker's."""
        with closing(sqlite3.connect(self._here.database) if broker else self._database.connect()) as connection:
            cursor = connection.cursor()
            cursor.execute(query)
            return [tuple(row) for row in cursor.fetchall()]

    def _compare(self) -> None:
        result = self._result
        started = dict(self._read("SELECT flow, result FROM catalogue_started"))
        ended = self._read("SELECT flow, result FROM catalogue_ended")
        effects = Counter(self._read("SELECT flow, step FROM catalogue_effect"))
        due = {(flow, f"{step} {page}") for flow in started for step in ("price", "write") for page in range(15)}
        remembered = self._remembered()
        returned = {event: body for event, step, body in remembered if not step}
        result.note(effects=effects.total())
        result.at_least("flows", len(started), self._plan.flows)
        result.at_least("kills", self._kills["consumer"] + self._kills["executor"], self._plan.kills)
        if self._here.server is not None:
            result.at_least("restarts_of_the_broker", self._kills["broker"], self._plan.restarts)
        result.at_most("not_ended", len(started.keys() - dict(ended).keys()), 0)
        result.at_most("ended_twice", len(ended) - len(dict(ended)), 0)
        result.at_most("wrong_results", sum(started.get(flow) != value for flow, value in ended), 0)
        result.at_most("wrongly_remembered", sum(returned.get(flow) != its for flow, its in started.items()), 0)
        result.at_most("effects_missing", len(due - effects.keys()), 0)
        result.at_most("effects_twice", effects.total() - len(effects), 0)
        left = [(flow, step) for flow, step, _ in remembered if step]
        progress(f"steps that are still remembered: {left[:10]}")
        result.at_most("steps_left", len(left), 0)
        result.at_most("dead_letters", sum(each.dead for each in self._figures()), 0)
        result.at_most("left_in_the_outbox", len(self._read("SELECT id FROM postroom_outbox")), 0)

    def _remembered(self) -> list[tuple[str, str, object]]:
        """All events and steps of which something is remembered, and what."""
        query = "SELECT event, step, body FROM {}"
        rows = self._read(query.format("postroom_results"))
        if self._here.server is None:
            rows += self._read(query.format("results"), broker=True)
        elif isinstance(self._here.server, Postgres):
            rows += self._read(query.format("postroom.results"))
        return [(event, step, json.loads(bytes(body) or b"null")) for event, step, body in rows]
