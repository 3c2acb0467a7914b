"""A queue with ``rate="100/s"``, one with ``limit=2`` for each of 100 customers, of whom one has half of all orders,
and 4 consumers that are killed at random.

Held if no second had more than 105 calls, no customer had more than two orders at a time, and all were done.
"""

import random
import time
from collections import Counter, defaultdict
from itertools import islice

from postroom import configure, queue_json_publish_many
from soaks.apps.limited import Order, calls, orders
from testbed.result import Result, progress
from testbed.scene import Scene, executors_of, kill, scene, until
from testbed.waiting import PATIENCE

CONSUMERS = 4
RATE = 100
AT_ONCE = 2


def run(broker: str = "sqlite", short: bool = False) -> Result:
    """60 s and 15 kills; 6 s and 2 kills in the short form."""
    result = Result(f"limits-{broker}")
    seconds, kills = (6, 2) if short else (60, 15)
    with scene(broker) as here:
        configure(broker=here.url)
        called = list(range(int(1.3 * seconds * RATE)))
        queue_json_publish_many(calls, called)
        ordered = [Order("keen", number) for number in range(seconds * 50)]
        ordered += [Order(f"customer{number % 99}", number) for number in range(seconds * 50)]
        queue_json_publish_many(orders, ordered)
        consumers = [here.consumer("soaks.apps.limited") for _ in range(CONSUMERS)]
        killed: dict[int, float] = {}
        for number in range(kills):
            before = len(_lines(here, "calls"))
            until(lambda: len(_lines(here, "calls")) > before + 50, PATIENCE)  # noqa: B023
            time.sleep(random.uniform(0, seconds / kills))
            place = random.randrange(CONSUMERS)
            victim = consumers[place]
            executors = executors_of(victim.pid)
            kill(victim.pid)
            for pid in executors:
                kill(pid)
            victim.wait()
            killed[victim.pid] = time.monotonic()
            consumers[place] = here.consumer("soaks.apps.limited")
            progress(f"kill {number + 1} of {kills}")

        def all_done() -> bool:
            done = {line[2] for line in _lines(here, "effects") if line[0] == "end" and line[1] == "keen"}
            others = {line[2] for line in _lines(here, "effects") if line[0] == "end" and line[1] != "keen"}
            return len(done) + len(others) == len(ordered) and len(_times(here)) == len(called)

        finished = until(all_done, 3 * seconds + PATIENCE)
        if not finished:
            progress(here.log()[-4000:])
        statuses = here.stop(consumers)
        starts = sorted(moment for moments in _times(here).values() for moment in moments)
        most = max(sum(1 for _ in _within(starts, first, moment)) for first, moment in enumerate(starts))
        result.note(kills=kills, calls=len(starts), calls_per_second=round(len(starts) / (starts[-1] - starts[0]), 1))
        result.at_least("all_done", float(finished), 1)
        result.at_most("most_calls_in_a_second", most, RATE * 1.05)
        result.at_most("most_orders_of_a_customer", _most_at_once(here, killed), AT_ONCE)
        result.at_most("bad_exits", sum(status != 0 for status in statuses), 0)
    return result


def _lines(here: Scene, name: str) -> list[list[str]]:
    file = here.folder / name
    return [line.split() for line in file.read_text().splitlines()] if file.exists() else []


def _times(here: Scene) -> dict[str, list[float]]:
    """When each call was made: more than once if its consumer was killed."""
    found: dict[str, list[float]] = defaultdict(list)
    for _, number, moment in _lines(here, "calls"):
        found[number].append(float(moment))
    return found


def _within(starts: list[float], first: int, moment: float) -> "list[float]":
    """Those of the second that begins with the start number ``first``."""
    return [each for each in islice(starts, first, first + 3 * RATE) if each < moment + 1]


def _most_at_once(here: Scene, killed: dict[int, float]) -> int:
    """The most orders of one customer that ran at the same time. Those of a killed consumer ended with it."""
    changes: list[tuple[float, int, str]] = []
    running: dict[tuple[str, ...], float] = {}
    for what, customer, number, moment, consumer in _lines(here, "effects"):
        run = (customer, number, consumer)
        if what == "begin":
            running[run] = float(moment)
        else:
            changes += [(running.pop(run), 1, customer), (float(moment), -1, customer)]
    for (customer, _, consumer), began in running.items():
        changes += [(began, 1, customer), (killed[int(consumer)], -1, customer)]
    most, now = 0, Counter[str]()
    for _, change, customer in sorted(changes):
        now[customer] += change
        most = max(most, now[customer])
    return most
