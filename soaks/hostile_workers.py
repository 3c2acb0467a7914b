"""Workers that do whatever breaks what runs them, on the main thread, in threads, on event loops and in batches,
among thousands of good events. Each queue first has its own executors, and then all of them share a pool.

Held if every good event is done, once unless it was in hand as its executor died; if every bad one is done or dead
with a reason; and if no process is left behind.
"""

import random
import time
from collections import Counter
from pathlib import Path

from msgspec.structs import replace

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message, new_id
from postroom.brokers.base import Broker
from postroom.brokers.interface.dead_letters import SweepAction
from testbed.result import Result, progress
from testbed.scene import Scene, scene, until
from testbed.waiting import TIMEOUT

QUEUES = ("hostile-single", "hostile-threads", "hostile-tasks", "hostile-batches")
REFUSED = "workers need real threads, and gevent's monkey.patch_all() has replaced them"
SLOW = ("stopped process", "never returns")
LONGEST = 600.0  # seconds
THREADS, BATCH_SIZE = 4, 50  # the latter as soaks.apps.hostile declares it
PLACEMENTS = {
    "own_pools": (),
    "shared_threads": ("--processes", "2", "--threads", str(THREADS)),
    "shared_processes": ("--processes", "3"),
}
"""The options of ``worker`` with which the soak runs, one after the other."""


def run(broker: str, short: bool = False) -> Result:
    """5,000 good events, and each way to be hostile twice on each kind of worker; in the short form 300, and each way
    once on one kind, without those that need a time limit."""
    result = Result(f"hostile-workers on {broker}")
    for name, flags in PLACEMENTS.items():
        progress(f"{name}: worker --all {' '.join(flags)}")
        part = Result(name)
        with scene(broker) as here:
            _soak(here, flags, short, part)
            left = _left_behind(here)
            part.at_most("processes_left", len(left), 0)
            if left:
                progress(f"left behind: {left}")
        result.note(**{name: part.figures})
        result.claims += [replace(claim, figure=f"{name}/{claim.figure}") for claim in part.claims]
    return result


def _soak(here: Scene, flags: tuple[str, ...], short: bool, result: Result) -> None:
    broker = here.broker()
    good, bad = _publish(broker, short)
    consumers = [here.consumer("soaks.apps.hostile", "--grace", "1", *flags)]
    if not short:
        consumers.append(here.consumer("soaks.apps.hostile", "--grace", "1", *flags, HOSTILE_LOOP="uvloop"))
    patched = here.consumer("soaks.apps.hostile", *flags, HOSTILE_PATCH="1")
    end = time.monotonic() + (TIMEOUT if short else LONGEST)
    while time.monotonic() < end and not until(lambda: _settled(here, broker, good.keys() | bad.keys()), 10):
        progress(f"{len(set(here.effects()))} events done, {len(_dead(broker))} dead")
    statuses = here.stop(consumers)
    done = Counter(here.effects())
    dead = _dead(broker)
    refused = patched.wait(TIMEOUT) == 1
    log = here.log()
    deaths = log.count("another is started") + log.count("run alone")
    unsettled = [what for event, what in bad.items() if event not in done and not dead.get(event)]
    again = Counter(queue for event, queue in good.items() for _ in range(done[event] - 1))
    result.note(good=len(good), bad=len(bad), bad_done=len(bad.keys() & done.keys()), executors_died=deaths)
    result.note(bad_dead=dict(Counter(bad[event] for event in dead if event in bad)))
    result.at_most("left_in_queues", _waiting(broker), 0)
    result.at_most("good_not_done", len(good.keys() - done.keys()), 0)
    result.at_most("good_buried", len(good.keys() & dead.keys()), 0)
    # Those in hand as an executor died between their effect and their outcome. If its threads are shared, that
    # can be a whole batch, and one event on each thread and on the loop.
    if "--threads" in flags:
        result.at_most("good_in_batches_done_again", again.pop("hostile-batches", 0), deaths * BATCH_SIZE)
    result.at_most("good_done_again", again.total(), deaths * (THREADS + 1 if "--threads" in flags else 1))
    result.at_most("bad_without_an_end", len(unsettled), 0)
    result.at_least("gevent_refused", float(refused and REFUSED in log), 1)
    result.at_most("bad_exits", sum(status != 0 for status in statuses), 0)
    if not result.held:
        progress(f"without an end: {unsettled}\n{log[-6000:]}")


def _publish(broker: Broker, short: bool) -> tuple[dict[str, str], dict[str, str]]:
    """The queue of each good event and what each bad one does, by their ids."""
    from soaks.apps.hostile import ANYWHERE, ON_THE_LOOP, ONCE

    chance = random.Random(7)
    events = [(QUEUES[number % len(QUEUES)], "good") for number in range(300 if short else 5000)]
    if short:
        events += [(chance.choice(QUEUES), what) for what in ANYWHERE if what not in SLOW]
    else:
        events += [(queue, what) for queue in QUEUES for what in ANYWHERE] * 2
        events += [("hostile-threads", what) for what in ONCE]
    # The child of a fork would do the rest of its batch once more.
    events = [event for event in events if event[0] != "hostile-batches" or "fork" not in event[1]]
    events += [("hostile-tasks", what) for what in ON_THE_LOOP] * (1 if short else 5)
    chance.shuffle(events)
    good, bad = {}, {}
    for queue in QUEUES:
        messages = []
        for its, what in events:
            if its == queue:
                message = Message(new_id(), b'{"do":"%s"}' % what.encode(), {}, time.time())
                messages.append(message)
                if what == "good":
                    good[message.id] = queue
                else:
                    bad[message.id] = what
        broker.publish(queue, messages, 0, TIMEOUT)
    return good, bad


def _settled(here: Scene, broker: Broker, events: set[str]) -> bool:
    return not _waiting(broker) and events <= {*here.effects(), *_dead(broker)}


def _waiting(broker: Broker) -> int:
    """How many events are ready, delayed or, where the broker can tell, in hand."""
    figures = [broker.figures(queue) for queue in QUEUES]
    return broker.delayed() + sum(its.ready + (its.in_hand or 0) for its in figures)


def _dead(broker: Broker) -> dict[str, str]:
    """Why each dead letter died, by its id."""
    reasons = {}

    def keep(letter: Message) -> SweepAction:
        reasons[letter.id] = h.text(letter.headers, h.REASON)
        return SweepAction.KEEP

    for queue in QUEUES:
        broker.sweep_dead(queue, keep)
    return reasons


def _left_behind(here: Scene) -> list[str]:
    """The commands of the processes that still run with this scene's environment."""
    mark = f"SCENE_FOLDER={here.folder}".encode()

    def running() -> list[str]:
        left = []
        for process in Path("/proc").glob("[0-9]*"):
            try:
                if mark in (process / "environ").read_bytes().split(b"\0"):
                    left.append((process / "cmdline").read_text().replace("\0", " "))
            except OSError:  # it has ended, or is another user's
                continue
        return left

    until(lambda: not running(), 10)
    return running()
