"""Bad events among a thousand good ones, with restarts, peeks and a killed broker: one segfaults, one holds the GIL
for three heartbeats, and one never returns.

Held if exactly the bad ones are buried, after ``max_crashes``, and every good one is done. The poison event
runs once for each attempt, and a kill of the broker must explain any other run: see ``explain``.
"""

import math
import time
from collections import Counter

from msgspec import Struct

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message, new_id
from postroom.brokers.interface.dead_letters import SweepAction
from testbed.result import Result, progress
from testbed.scene import Scene, scene, until
from testbed.waiting import TIMEOUT

MAX_CRASHES = 3
UNDERWAY = 2.0
"""Seconds after which an acknowledgement is on the broker's disk, on a busy machine too."""


class Run(Struct, frozen=True):
    """A start of the poison event."""

    attempt: int
    at: float


class Outage(Struct, frozen=True):
    """The times at which the broker was killed, and at which it was back."""

    gone: float
    back: float


def run(broker: str, short: bool = False) -> Result:
    """1,000 good events, 20 restarts and peeks, 4 broker kills; 200, 2 and 1 in the short form."""
    result = Result(f"poison-neighbours on {broker}")
    heartbeat = 2
    with scene(broker) as here:
        if broker == "rabbitmq":
            here.url += f"?heartbeat={heartbeat}"
        _soak(here, 3 * heartbeat, 200 if short else 1000, 2 if short else 20, 1 if short else 4, result)
    return result


def _soak(here: Scene, seconds: int, events: int, restarts: int, broker_kills: int, result: Result) -> None:
    broker = here.broker()
    # Otherwise the first retry creates RabbitMQ's delay queues, and a kill just then leaves them without a leader.
    broker.declare("good")
    messages = [Message(new_id(), b'{"kind":"good"}', {}, time.time()) for _ in range(events)]
    poison = Message(new_id(), b'{"kind":"poison"}', {}, time.time())
    messages.insert(events // 2, poison)
    broker.publish("good", messages, 0, 30)
    gil = Message(new_id(), b'{"seconds":%d}' % seconds, {}, time.time())
    broker.publish("holds", [gil], 0, 30)
    hung = Message(new_id(), b"{}", {}, time.time())
    broker.publish("hangs", [hung], 0, 30)

    consumers = [here.consumer("soaks.apps.poison", "--grace", "2") for _ in range(2)]
    until(lambda: len(here.effects()) > 5, TIMEOUT)
    # The GIL's holder is left alone first: no restart may be what ended its connection.
    held = until(lambda: gil.id in here.effects("held"), 2 * seconds + TIMEOUT)
    lost_connection = "the broker is gone" in here.log()
    kill_at = {(i + 1) * restarts // (broker_kills + 1) for i in range(broker_kills)}
    statuses = []
    outages = []
    for turn in range(restarts):
        old = consumers.pop(0)
        old.terminate()
        consumers.append(here.consumer("soaks.apps.poison", "--grace", "2"))
        statuses.append(old.wait(TIMEOUT))
        if turn in kill_at and here.server is not None:
            progress("the broker is killed")
            gone = time.time()
            here.server.kill()
            here.server.start()
            outages.append(Outage(gone, time.time()))
        broker.peek("good", 50)
        time.sleep(0.5)
        progress(f"restart {turn + 1} of {restarts}: {len(here.effects())} done")
    wanted = {message.id for message in messages} - {poison.id}
    all_done = until(lambda: wanted <= set(here.effects()), 120)
    buried = until(lambda: broker.figures("good").dead >= 1 and broker.figures("hangs").dead >= 1, 90)
    # A broker that is killed while an event is put back may keep two copies. Each then becomes a dead letter.
    until(lambda: len(here.effects("bitten")) <= MAX_CRASHES * broker.figures("good").dead + 1, TIMEOUT)
    statuses += here.stop(consumers)
    if not (all_done and buried and held):
        progress(here.log()[-6000:])
    letters: list[Message] = []
    for queue in ("good", "hangs", "holds"):
        broker.sweep_dead(queue, lambda letter: _keep(letters, letter))
    dead = {letter.id: h.text(letter.headers, h.REASON) for letter in letters}
    crashes = {letter.id: h.number(letter.headers, h.CRASHES) for letter in letters}
    done = here.effects()
    result.note(done=len(set(done)), ran_again=len(done) - len(set(done)), buried=dead)
    # A count more than its runs is a return that a restart of the broker caused and a new consumer could not know.
    result.note(poison_counted=crashes.get(poison.id), poison_began=len(here.effects("bitten")))
    result.at_most("good_not_done", len(wanted - set(done)), 0)
    result.at_most("innocent_buried", len(set(dead) - {poison.id, hung.id}), 0)
    result.at_least("poison_buried", float(poison.id in dead), 1)
    result.at_least("hung_buried", float(hung.id in dead), 1)
    timeout_kills = sum(h.number(letter.headers, h.TIMEOUT_KILLS) for letter in letters if letter.id == hung.id)
    result.at_least("killed_at_hard_limit", timeout_kills, 1)
    _judge_runs(here, outages, [letter for letter in letters if letter.id == poison.id], result)
    result.at_least("gil_held_and_done_once", float(here.effects("held").count(gil.id) == 1), 1)
    result.at_most("connection_lost_by_gil", float(lost_connection), 0)
    result.at_most("bad_exits", sum(status != 0 for status in statuses), 0)


def _judge_runs(here: Scene, outages: list[Outage], copies: list[Message], result: Result) -> None:
    """``copies`` are the dead letters of the poison event."""
    runs = [Run(int(attempt), float(at)) for attempt, at in map(str.split, here.effects("bitten"))]
    buried = min((h.moment(letter.headers, h.DIED) or math.inf for letter in copies), default=math.inf)
    extra_runs = explain(runs, outages, buried)
    result.note(poison_copies=len(copies), poison_attempts=[run.attempt for run in runs])
    result.note(extra_runs=[f"attempt {run.attempt}: {cause or 'unexplained'}" for run, cause in extra_runs])
    result.at_most("unexplained_runs", sum(cause is None for _, cause in extra_runs), 0)
    result.at_most("poison_ran", len(runs), MAX_CRASHES * len(copies) + bool(outages))
    result.at_most("extra_dead_letters", len(copies) - 1, len(outages))


def explain(runs: list[Run], outages: list[Outage], buried: float) -> list[tuple[Run, str | None]]:
    """Returns each run that repeats an attempt or exceeds ``MAX_CRASHES``, with its cause, or None if it has none.

    A kill of the broker explains one run, of an attempt whose message was in the broker then: the kill has lost the
    crash or the acknowledgement, or has left two copies. Such a run crashes too, which explains one run of the next
    attempt. ``buried`` is the time of the first burial."""
    first_runs: dict[int, Run] = {}
    for run in runs:
        first_runs.setdefault(run.attempt, run)

    def was_in_broker(attempt: int, outage: Outage) -> bool:
        earlier = [run.at for run in first_runs.values() if run.attempt < attempt]
        later = [run.at for run in first_runs.values() if run.attempt > attempt]
        stored = max(earlier, default=-math.inf)
        replaced = min(later, default=buried)
        return stored < outage.back and outage.gone < replaced + UNDERWAY

    unused = list(outages)
    extra_retries: Counter[int] = Counter()
    extra_runs: list[tuple[Run, str | None]] = []
    for run in runs:
        if run.attempt > MAX_CRASHES:
            extra_runs.append((run, None))
            continue
        if run is first_runs[run.attempt]:
            continue
        kills = [outage for outage in unused if outage.gone < run.at and was_in_broker(run.attempt, outage)]
        cause = None
        if extra_retries[run.attempt]:
            extra_retries[run.attempt] -= 1
            cause = "the retry of an extra run"
        elif kills:
            unused.remove(kills[0])
            cause = f"kill {outages.index(kills[0]) + 1} of the broker"
        extra_retries[run.attempt + 1] += 1
        extra_runs.append((run, cause))
    return extra_runs


def _keep(letters: list[Message], letter: Message) -> SweepAction:
    letters.append(letter)
    return SweepAction.KEEP
