"""Draws sequences of events, runs them with ``drawn_workers``, and compares their effects with the model."""

import itertools
import json
import os
from collections import Counter
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from random import Random
from typing import Any

from postroom import Queue, queue_json_publish
from postroom.core.runtime import runtime
from testbed.waiting import TIMEOUT
from tests import forked
from tests.project import eventually
from tests.sqlalchemy import drawn_workers
from tests.sqlalchemy.drawn_database import READS, WRITES, Observer
from tests.sqlalchemy.drawn_model import JobState, Model, ModelSession, Stored

ROOT = Path(__file__).resolve().parents[2]


@dataclass(frozen=True)
class Event:
    """A job to run. Each of its ``steps`` is an action and its variant, such as ``("write", "bulk")``."""

    queue: str
    session: str
    thread: str
    steps: tuple[tuple[str, str], ...]

    def __str__(self) -> str:
        steps = ", ".join(f"{action} by {variant}" if variant else action for action, variant in self.steps)
        return f"{self.queue} job with the {self.session} session on {self.thread}: {steps}"

    @property
    def once(self) -> bool:
        return self.queue.endswith("once")

    @property
    def fails(self) -> bool:
        return any(action == "fail" for action, _ in self.steps)


def draw_events(seed: int, application: str) -> list[Event]:
    """Returns four random events. Most are of one kind, so that they reuse the same threads and sessions."""
    random = Random(seed)
    usual_kind = _draw_kind(random, application)
    kinds = [usual_kind if random.random() < 0.75 else _draw_kind(random, application) for _ in range(4)]
    return [replace(kind, steps=_draw_steps(random, kind)) for kind in kinds]


def _draw_kind(random: Random, application: str) -> Event:
    queue = random.choice(drawn_workers.QUEUES)
    session = random.choice(["scoped", "scoped", "long-lived"]) if application == "plain" else "Flask"
    if queue.startswith("blocking"):
        return Event(queue, session, "its own thread", ())
    if application == "plain" and random.random() < (0.8 if queue.endswith("once") else 0.25):
        return Event(queue, "async scoped", "its own thread", ())
    # Flask's session needs the app context, and ``run_in_executor`` passes no context on.
    threads = ["to_thread", "sync_to_async"] + ["run_in_executor"] * (session != "Flask")
    if application == "Flask":
        queue = "async"  # once=True needs an async engine
    return Event(queue, session, random.choice(threads), ())


def _draw_steps(random: Random, kind: Event) -> tuple[tuple[str, str], ...]:
    weights = {"write": 4, "enqueue": 4, "read": 1, "set info": 1, "commit": 2, "rollback": 1}
    if kind.once and kind.thread != "its own thread":  # the blocking engine is outside the transaction
        weights = {"read": 1, "set info": 1}
    elif kind.once:
        weights |= {"another session reads": 4, "close the others": 1.5, "another session writes and rolls back": 1}
    variants = {
        "write": [variant for variant in WRITES if variant != "the driver's cursor" or not kind.once],
        "read": list(READS),
    }
    variants |= {
        "another session reads": list(READS),
        "another session writes and rolls back": ["a function in SELECT"],
    }
    actions = random.choices(list(weights), list(weights.values()), k=random.randint(1, 5))
    steps = [("look", ""), *((action, random.choice(variants.get(action, [""]))) for action in actions)]
    if kind.session != "long-lived" and kind.thread == "its own thread" and random.random() < 0.3:
        steps.insert(0, ("enqueue", ""))
    if random.random() < 0.4:
        steps.append(("fail", random.choice(["an exception", "a flush"] if "write" in weights else ["an exception"])))
    elif kind.session == "long-lived" or random.random() < 0.5:
        steps.append(("commit", ""))
    return tuple(steps)


class Workers:
    """The base class for running events one at a time and comparing their effects with the model."""

    def __init__(self, observer: Observer) -> None:
        self.observer = observer
        self.numbers = itertools.count()
        self.records: Path = observer.shop.folder / "records"
        self.records.write_text("")

    def run(self, queue: str, payload: dict[str, Any]) -> str:
        """Runs one event. Returns the reason for its failure, or an empty string if it succeeds."""
        raise NotImplementedError

    def stored(self) -> Stored:
        return self.observer.stored()

    def play(self, events: list[Event]) -> tuple[list[str], list[str]]:
        """Returns the rules that these events break, and their history."""
        self.observer.reset()
        model, history, prefix = Model(), [], f"d{next(self.numbers)}:"
        named_steps = [
            [(action, variant, f"{prefix}{number}.{index}") for index, (action, variant) in enumerate(event.steps, 1)]
            for number, event in enumerate(events, 1)
        ]
        for action, variant, name in itertools.chain(*named_steps):
            if action == "write":
                self.observer.prepare(variant, name)
        warned_jobs: set[str] = set()
        for event, steps in zip(events, named_steps, strict=True):
            history.append(f"\n    {event}")
            self.records.write_text("")
            failure = self.run(event.queue, {**asdict(event), "steps": steps, "name": steps[0][2]})
            records = [json.loads(line) for line in self.records.read_text().splitlines()]
            warnings = " ".join(record["warning"] for record in records if "warning" in record)
            warned_jobs |= {record["job"] for record in records if "job" in record and record["id"] in warnings}
            model.problems += _find_leaks(event, records, model.writes)
            fails = _update_model(model, event, steps) or event.fails
            if fails != bool(failure) or {"done": True} not in records:
                model.problems.append(f"the event {'fails: ' + failure if failure else 'does not fail'}")
            model.expect_at_end(self.stored(), warned_jobs)
            if model.problems:
                break
        return [problem.replace(prefix, "#") for problem in model.problems], history


def _find_leaks(event: Event, records: list[dict[str, Any]], committed_writes: set[str]) -> Iterator[str]:
    """Yields a problem for each piece of an earlier event's state that this event has seen."""
    for observation in (record["seen"] for record in records if "seen" in record):
        if event.session != "long-lived" and observation["earlier"]:
            yield f"R5: an event gets the scoped session of an earlier one ({observation['earlier']})"
        if event.session != "long-lived" and observation["info"]:
            yield f"R5: an event sees the info of an earlier one ({observation['info']})"
        if leaked_writes := set(observation["writes"]) - committed_writes:
            yield f"R5: an event sees an uncommitted write of an earlier one ({min(leaked_writes)})"


def _update_model(model: Model, event: Event, steps: list[tuple[str, str, str]]) -> bool:
    """Applies the steps of an event to the model. Returns whether it leaves uncommitted writes."""
    session, writes_before, has_other_sessions = ModelSession(model), set(model.writes), False
    other_sessions_jobs = []
    for action, variant, name in steps:
        if action == "write":
            session.write(name)
        elif action == "enqueue":
            session.enqueue(name)
            if has_other_sessions:
                other_sessions_jobs.append(name)
        elif action == "commit":
            session.commit()
        elif action == "rollback" or variant == "a flush":
            # A job joins the newest session, and the rules do not say whether an older one's rollback reaches it.
            session.set_state(
                [job for job in other_sessions_jobs if model.states[job] is not JobState.ROLLED_BACK], JobState.OPEN
            )
            session.roll_back()
        elif action in ("another session reads", "close the others"):
            has_other_sessions = action == "another session reads"
    leaves_writes = bool(session.writes) and not event.once
    if event.once and event.fails:
        model.writes = writes_before
        session.set_state([name for action, _, name in steps if action == "enqueue"], JobState.ROLLED_BACK)
    elif event.once:
        session.commit()
    elif event.session == "long-lived":
        session.respond()
        session.roll_back()
    else:
        session.close()
    return leaves_writes


class Consumer(Workers):
    """Runs the events in a process of ``postroom process_queue``."""

    def __init__(self, observer: Observer, application: str) -> None:
        super().__init__(observer)
        for queue in drawn_workers.QUEUES:
            runtime.broker().declare(Queue(queue, max_attempts=1).name)
        environment = {name: value for name, value in os.environ.items() if not name.startswith("POSTROOM_")}
        environment["POSTROOM_BROKER"] = observer.broker
        environment["DRAWN"] = json.dumps([application, str(observer.url), str(self.records)])
        app = f"{drawn_workers.__name__}:declare_from_environment"
        self.process = forked.start(["-m", "postroom", "process_queue", "--all", "--app", app], ROOT, environment)

    def run(self, queue: str, payload: dict[str, Any]) -> str:
        def has_ended() -> bool:
            figures = runtime.broker().figures(queue)
            return not (figures.ready or figures.in_hand or figures.delayed)

        dead_count, log_offset = runtime.broker().figures(queue).dead, len(self.process.written()[1])
        queue_json_publish(queue, payload)
        eventually(has_ended, self.process)
        if runtime.broker().figures(queue).dead == dead_count:
            return ""
        return self.process.written()[1][log_offset:][-600:] or "it is a dead letter"

    def close(self) -> None:
        self.process.terminate()
        try:
            self.process.wait(TIMEOUT)
        finally:
            self.process.kill()


class Drain(Workers):
    """Runs the events with ``drain()`` of the ``postroom`` fixture."""

    def __init__(self, observer: Observer, application: str, postroom: Any) -> None:
        super().__init__(observer)
        self.postroom = postroom
        self.close = drawn_workers.declare(application, observer.url, self.records)

    def run(self, queue: str, payload: dict[str, Any]) -> str:
        queue_json_publish(queue, payload, outbox=False)
        try:
            self.postroom.drain()
        except Exception as error:  # noqa: BLE001
            return f"{error!r:.600}"
        return ""

    def stored(self) -> Stored:
        return replace(
            super().stored(), jobs=Counter(payload["name"] for payload in self.postroom.published("drawn"))
        )
