"""Page views arrive repeated, late and out of order, while the workers that count them are killed.

Held if every table of ``postroom.processors.activity`` is what a model computes from all events at once.
"""

import json
import random
import subprocess
import time
from collections import Counter, defaultdict
from datetime import UTC, date, datetime, timedelta
from itertools import pairwise
from typing import Any

from postroom.base.wire.message import Message
from testbed.database import Database
from testbed.result import Result, progress
from testbed.scene import Scene, database_of, kill, scene, serving_executors_of, until
from testbed.waiting import STARTUP_TIMEOUT

CONSUMERS = 2
DAYS = 60
QUEUE = "user_activity"
View = dict[str, Any]
Tables = dict[str, Counter[tuple[Any, ...]]]


def run(short: bool = False, broker: str = "sqlite", database: str = "sqlite") -> Result:
    """100,000 events and 20 kills; 2,000 and 2 in the short form."""
    events, kills = (2_000, 2) if short else (100_000, 20)
    result = Result(f"activity-{database}-{broker}")
    with scene(broker) as here, database_of(database, here) as (its, _):
        environment = {
            "DJANGO_SETTINGS_MODULE": "soaks.apps.activity_settings",
            "SHOP_DATABASE": json.dumps(its.django),
        }
        if here.start("-m", "django", "migrate", "-v0", **environment).wait(STARTUP_TIMEOUT) != 0:
            raise RuntimeError(f"migrate failed:\n{here.log()[-3000:]}")
        chance = random.Random(7)
        made = _events(chance, events)
        start = time.monotonic()
        published = _publish(here, chance, made)

        def consumer() -> subprocess.Popen[bytes]:
            return here.start("-m", "postroom", "worker", "--all", "--app", "django", **environment)

        consumers = [consumer() for _ in range(CONSUMERS)]
        killed = _kill(here, its, chance, consumers, consumer, len(made) // (kills + 2), kills)
        # RabbitMQ does not tell how many events are in hand, so an empty queue is not enough.
        until(lambda: _waiting(here) == 0 and _done(its) == len(made), 120 if short else 600)
        seconds = time.monotonic() - start
        statuses = here.stop(consumers)
        expected, found = _model(made), _tables(its)
        result.note(deliveries=published, seconds=round(seconds, 1), kills=dict(killed))
        result.at_least("events", len(made), events)
        result.at_least("kills_in_all", killed.total(), kills)
        result.at_most("left", len(made) - _done(its), 0)
        for table, rows in expected.items():
            wrong = (rows - found[table]) + (found[table] - rows)
            result.at_most(f"wrong_rows_of_{table}", wrong.total(), 0)
            result.note(**{f"rows_of_{table}": rows.total()})
        result.at_most("bad_exits", sum(status != 0 for status in statuses), 0)
        if not result.held:
            progress(here.log()[-6000:])
    return result


def _events(chance: random.Random, number: int) -> list[list[View]]:
    """Sessions of 300 users, with pauses of up to 25 minutes. An event has the views of one or two of them."""
    now = time.time()
    times = {str(user): now - 86400 * DAYS * chance.random() for user in range(300)}
    made = []
    for _ in range(number):
        views = []
        for user in chance.sample(sorted(times), chance.choice((1, 1, 1, 2))):
            at = times[user] + chance.choice((20, 300, 1500)) * chance.random()
            if at > now - 60 or chance.random() < 0.05:
                at = now - 86400 * DAYS * chance.random()
            times[user] = at
            page = f"/page/{int(20 * chance.random() ** 2)}/"
            client = chance.choice(("phone", "computer"))
            views.append({"user": user, "page": page, "client": client, "count": chance.randint(1, 4), "last": at})
        if chance.random() < 0.1:
            views.append({**views[0], "user": ""})
        made.append(views)
    return made


def _publish(here: Scene, chance: random.Random, made: list[list[View]]) -> int:
    """Each tenth event twice, and all in random order."""
    messages = [
        Message(f"E{number}", json.dumps(views).encode(), {}, time.time()) for number, views in enumerate(made)
    ]
    messages += chance.sample(messages, len(messages) // 10)
    chance.shuffle(messages)
    broker = here.broker()
    try:
        for at in range(0, len(messages), 1000):
            broker.publish(QUEUE, messages[at : at + 1000], 0, STARTUP_TIMEOUT)
    finally:
        broker.close()
    return len(messages)


def _kill(
    here: Scene, database: Database, chance: random.Random, consumers: Any, consumer: Any, each: int, kills: int
) -> Counter[str]:
    """Whenever so many more events are done: a consumer, or only the executor that runs its workers."""
    killed: Counter[str] = Counter()
    while killed.total() < kills:
        done = _done(database)
        if not until(lambda: _done(database) >= done + each, STARTUP_TIMEOUT):  # noqa: B023
            raise RuntimeError(f"nothing is consumed:\n{here.log()[-6000:]}")
        which = chance.randrange(len(consumers))
        executors = serving_executors_of(consumers[which].pid)
        if killed.total() % 2 == 0 and executors:
            kill(chance.choice(executors))
            killed["executor"] += 1
        else:
            kill(consumers[which].pid)
            consumers[which].wait()
            consumers[which] = consumer()
            killed["consumer"] += 1
        progress(f"{dict(killed)}, {_done(database)} events done")
    return killed


def _done(database: Database) -> int:
    connection = database.connect()
    try:
        cursor = connection.cursor()
        cursor.execute("SELECT count(*) FROM postroom_inbox")
        return int(cursor.fetchone()[0])
    finally:
        connection.close()


def _waiting(here: Scene) -> int:
    broker = here.broker()
    try:
        its = broker.figures(QUEUE)
    finally:
        broker.close()
    return its.ready + (its.in_hand or 0) + (its.delayed or 0) + its.dead


def _tables(database: Database) -> Tables:
    return {
        "user_activity": _rows(database, "user_activity", "user", "page", "client", "count", "last_visit"),
        "user_activity_interval": _rows(database, "user_activity_interval", "user", "start", "end"),
        "activity_person": _rows(database, "activity_person", "user", "last_seen"),
        "activity_active_user": _rows(database, "activity_active_user", "period", "start", "user"),
        "activity_page_day": _rows(database, "activity_page_day", "day", "page", "views"),
    }


def _rows(database: Database, table: str, *columns: str) -> Counter[tuple[Any, ...]]:
    quote = "`" if "mysql" in database.django["ENGINE"] else '"'
    connection = database.connect()
    try:
        cursor = connection.cursor()
        cursor.execute(f"SELECT {', '.join(quote + column + quote for column in columns)} FROM {table}")
        return Counter(
            tuple(value.isoformat() if isinstance(value, date) else value for value in row)
            for row in cursor.fetchall()
        )
    finally:
        connection.close()


def _model(made: list[list[View]]) -> Tables:
    """The same tables from all events at once, each counted once."""
    counts: Counter[tuple[str, str, str]] = Counter()
    last: dict[tuple[str, str, str], float] = {}
    times: defaultdict[str, list[float]] = defaultdict(list)
    pages: Counter[tuple[str, str]] = Counter()
    active = set()
    for view in (view for views in made for view in views):
        day = datetime.fromtimestamp(view["last"], UTC).date()
        pages[day.isoformat(), view["page"]] += view["count"]
        if not view["user"]:
            continue
        key = (view["user"], view["page"], view["client"])
        counts[key] += view["count"]
        last[key] = max(last.get(key, 0), view["last"])
        times[view["user"]].append(view["last"])
        monday = day - timedelta(days=day.isoweekday() - 1)
        for period, start in (("day", day), ("week", monday), ("month", date(day.year, day.month, 1))):
            active.add((period, start.isoformat(), view["user"]))
    intervals = []
    for user, its in times.items():
        its.sort()
        ends = [at for at, after in pairwise(its) if after - at > 900] + its[-1:]
        starts = its[:1] + [at for before, at in pairwise(its) if at - before > 900]
        intervals += [(user, start, end) for start, end in zip(starts, ends, strict=True)]
    return {
        "user_activity": Counter((*key, count, last[key]) for key, count in counts.items()),
        "user_activity_interval": Counter(intervals),
        "activity_person": Counter((user, max(its)) for user, its in times.items()),
        "activity_active_user": Counter(active),
        "activity_page_day": Counter((*key, count) for key, count in pages.items()),
    }
