"""The rule that the diagnosis is never "no problems" while events keep failing or nothing drains.

The faults of a round pass within seconds, and its planned dead letters are a problem anyway. So each seed also draws
an incident that lasts, on a machine of its own, and replaces the consumers in the middle of it. Then it deploys a
release that cannot start, which must be a problem until every consumer has loaded a better one."""

import importlib
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from random import Random

from postroom import queue_json_publish
from postroom.base.policy.checks import CheckState, CheckThresholds
from postroom.operate.health.listing import list_queues_in_broker
from postroom.operate.health.problems import ProblemFinder
from testbed.scene import until
from testbed.simulator.kernel import Process
from testbed.simulator.machine import Machine

RULE = "diagnosis"
APP = f"{__package__}.incident_app"
BOUNDS = CheckThresholds(stuck=5.0)
TIMEOUT = 30.0
RELOAD_TIME = 5.0


def first_violation(seed: int, folder: Path, machine: Machine) -> str:
    """Plays the seed's incident, and returns how the diagnosis was wrong, or an empty string."""
    return next(_violations(Random(f"{seed} {RULE}"), folder / "repaired-incident", machine), "")


def _violations(chance: Random, repaired: Path, machine: Machine) -> Iterator[str]:
    importlib.import_module(APP)
    queue, threads = chance.choice(("fails", "hangs")), chance.choice(("1", "3"))
    broken_release = repaired.with_name("broken-release")

    def start() -> Process:
        flags = "--all", "--app", APP, "--grace", "0.5", "--processes", "1", "--threads", threads
        return machine.start("consumer", "postroom", "worker", *flags, BROKEN_RELEASE=str(broken_release))

    def states() -> list[str]:
        listed = list_queues_in_broker(machine.broker, [queue], starting=[queue])
        found = ProblemFinder(machine.broker, lambda _: BOUNDS).find_in_queues(listed)
        return [each.state.value for each in found if each.state is not CheckState.CUT_OFF]  # the restarts cause that

    consumers = [start() for _ in range(chance.choice((1, 2)))]
    for _ in range(40):
        queue_json_publish(queue, str(repaired))
    if not until(lambda: bool({"failing", "stuck"} & set(states())), TIMEOUT, pause=1.0):
        yield f"every event {queue}, but the problems are {states()}"
    for _ in range(chance.choice((1, 2))):
        time.sleep(chance.choice((0.0, 6.0)))
        how = chance.choice((signal.SIGTERM, signal.SIGKILL, signal.SIGHUP))
        for number, consumer in enumerate(consumers):
            consumer.signal(how)
            if how is not signal.SIGHUP:
                consumer.wait(TIMEOUT)
                consumers[number] = start()
        for _ in range(5):
            time.sleep(chance.uniform(0.0, 3.0))
            if not states():
                yield f"every event still {queue} after {how.name}, but there are no problems"
    repaired.touch()
    queue_json_publish(queue, str(repaired))
    if queue == "fails":
        machine.broker.make_due(queue, lambda _: True)
        for _ in range(300):  # enough for the share of failures to fall in each consumer
            queue_json_publish(queue, str(repaired))
    if not until(lambda: not states(), TIMEOUT, pause=1.0):
        yield f"no event {queue} any more, but the problems are {states()}"
    broken_release.touch()
    for consumer in consumers:
        consumer.signal(signal.SIGHUP)
    time.sleep(RELOAD_TIME)
    broken_release.unlink()
    for consumer in consumers:
        if states() != ["old-code"]:
            yield f"a consumer has kept its old code, but the problems are {states()}"
        consumer.signal(signal.SIGHUP)
        time.sleep(RELOAD_TIME)
    if states():
        yield f"every consumer has the new code, but the problems are {states()}"
