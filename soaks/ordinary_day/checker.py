"""Checks a day against the promises about free slots, running twice, suspects and deliveries."""

import math
from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import pairwise

from msgspec import Struct, field

from postroom.base.settings import DEFAULT_GRACE

from .plan import PERIOD, Command

MAX_IDLE = 8
"""The seconds for which an event may wait while one consumer has room for it."""
MAX_DELIVERIES = 1.5
"""How often a job may be delivered for each of its runs, on average over the day."""
SURE_SLOTS = {"count": 8, "mail": 8, "fetch": 8, "export": 8, "report": 8}
"""What ``postroom worker`` must at least give to the jobs that only wait. Any other queue is sure of one slot."""
WORKER_THREADS = 320
LONG_QUEUES = ("report", "hang", "sweep")
"""In a shared pool, these leave one thread to the others."""


class Run(Struct):
    event: str
    queue: str
    node: str
    attempt: int
    began: float
    ended: float = math.inf
    outcome: str = ""

    def end(self, outcome: str, now: float) -> None:
        if not self.outcome:
            self.outcome, self.ended = outcome, now


class Consumer(Struct):
    node: str
    command: Command
    started: float
    stopped: float = math.inf


class Event(Struct):
    """It is due from ``due``. After ``expires``, a later time of its schedule has replaced it."""

    queue: str
    due: float
    expires: float = math.inf


class Day(Struct):
    """What has happened. ``dead`` has the queue of each dead letter, by its id. ``suspicions`` are the log's lines
    about suspects. ``deliveries`` has their number for each queue, if the broker counts them."""

    consumers: dict[str, Consumer] = field(default_factory=dict)
    events: dict[str, Event] = field(default_factory=dict)
    runs: list[Run] = field(default_factory=list)
    dead: dict[str, str] = field(default_factory=dict)
    suspicions: list[str] = field(default_factory=list)
    deliveries: dict[str, int] = field(default_factory=dict)
    ended: float = 0.0


def check(day: Day) -> dict[str, list[str]]:
    """Returns the violations of each rule that the day has broken."""
    rules = (free_slots, run_once, cleanup, finished, overlap, suspects, dead_letters, deliveries)
    found = {rule.__name__: list(rule(day)) for rule in rules}
    return {rule: violations for rule, violations in found.items() if violations}


def free_slots(day: Day) -> Iterator[str]:
    """No consumer has room for a queue, and starts none of its events, for ``MAX_IDLE`` while one of them waits."""
    first_runs = {run.event: run.began for run in reversed(day.runs)}
    waits = defaultdict(list)
    for name, event in day.events.items():
        waits[event.queue].append((event.due, min(first_runs.get(name, math.inf), event.expires)))
    for consumer in day.consumers.values():
        own = [run for run in day.runs if run.node == consumer.node]
        idle: Counter[str] = Counter()
        for now in range(math.ceil(consumer.started) + 2, int(min(consumer.stopped, day.ended))):
            running = Counter(run.queue for run in own if run.began <= now and now - 1 < run.ended)
            started = {run.queue for run in own if now - 1 < run.began <= now}
            for queue, periods in waits.items():
                has_room = queue not in started and _has_room(consumer.command, queue, running)
                is_waiting = has_room and any(due <= now - idle[queue] and now < start for due, start in periods)
                idle[queue] = idle[queue] + 1 if is_waiting else 0
                if idle[queue] == MAX_IDLE + 1:
                    yield f"at {now}, {queue} had waited for {MAX_IDLE} s while {consumer.node} ran {dict(running)}"


def _has_room(command: Command, queue: str, running: Counter[str]) -> bool:
    threads = running.total() - running["fetch"]
    if not command.threads:
        return running[queue] < SURE_SLOTS.get(queue, 1) and (queue == "fetch" or threads < WORKER_THREADS)
    capacity = command.processes * command.threads
    if queue == "fetch":
        return running[queue] < capacity
    if queue == "tick" and running[queue]:
        return False
    is_reserved = queue in LONG_QUEUES and sum(running[name] for name in LONG_QUEUES) >= capacity - 1
    return threads < capacity and not is_reserved


def run_once(day: Day) -> Iterator[str]:
    """An event runs again only as the next attempt after a failure, or as the same one after a grace period."""
    by_event = defaultdict(list)
    for run in day.runs:
        by_event[run.event].append(run)
    for runs in by_event.values():
        for run, again in pairwise(runs):
            is_retry = run.outcome == "failed" and again.attempt == run.attempt + 1
            if not is_retry and not (_is_cut_off(day, run) and again.attempt == run.attempt):
                yield f"{run} was followed by {again}"


def _is_cut_off(day: Day, run: Run) -> bool:
    consumer = day.consumers[run.node]
    return run.outcome in ("interrupted", "killed") and run.ended >= consumer.stopped + DEFAULT_GRACE


def cleanup(day: Day) -> Iterator[str]:
    """Only a job that ignores exceptions is killed."""
    return (f"{run} did not clean up" for run in day.runs if run.outcome == "killed" and run.queue != "hang")


def finished(day: Day) -> Iterator[str]:
    """Every job succeeds or becomes a dead letter."""
    done = {run.event for run in day.runs if run.outcome == "done"}
    for name, event in day.events.items():
        if event.queue != "tick" and name not in done and name not in day.dead:
            yield f"{name} of {event.queue} has not ended"


def overlap(day: Day) -> Iterator[str]:
    """A periodic job never runs beside itself, and does not stop running."""
    runs = [run for run in day.runs if run.queue == "sweep"]
    yield from (f"{later} began beside {run}" for run, later in pairwise(runs) if later.began < run.ended)
    sizes_itself = any(not consumer.command.threads for consumer in day.consumers.values())
    for run, later in pairwise(runs if sizes_itself else []):
        if later.began > run.ended + PERIOD + MAX_IDLE:
            yield f"nothing ran between {run} and {later}"


def suspects(day: Day) -> Iterator[str]:
    """A job is suspected of a crash only if its process was killed while it ran."""
    killed = {run.event for run in day.runs if run.outcome == "killed"}
    return (line for line in day.suspicions if not any(event in line for event in killed))


def dead_letters(day: Day) -> Iterator[str]:
    """Only a job that has hung becomes a dead letter, also under a delivery limit."""
    hung = {run.event for run in day.runs if run.queue == "hang"}
    return (f"{name} of {queue} is a dead letter" for name, queue in day.dead.items() if name not in hung)


def deliveries(day: Day) -> Iterator[str]:
    """Jobs do not circulate between the broker and the consumers."""
    if deliveries_per_run(day) > MAX_DELIVERIES:
        runs = Counter(run.queue for run in day.runs)
        by_queue = ", ".join(f"{queue} {count} for {runs[queue]}" for queue, count in day.deliveries.items())
        yield f"there were {deliveries_per_run(day):.2f} deliveries for each run: {by_queue}"


def deliveries_per_run(day: Day) -> float:
    runs = sum(run.queue in day.deliveries for run in day.runs)
    return sum(day.deliveries.values()) / max(runs, 1)
