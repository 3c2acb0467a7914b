"""One round: starts the processes, causes the faults, and lets the queues drain.

It waits for conditions, and gives up only when nothing has happened for a long time. So a slow machine makes a round
longer, but does not change its verdict.
"""

import contextlib
import fcntl
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

import postroom
from testbed.scene import until
from testbed.waiting import STARTUP_TIMEOUT

from . import checker
from .faults import Kind
from .history import (
    REMOVERS_LOCK,
    Answer,
    Began,
    Fault,
    Harm,
    Publish,
    Reached,
    Record,
    Remove,
    Started,
    State,
    StepBegan,
    Ticked,
    Trouble,
)
from .plan import SCHEDULED, STREAMING_FLOW, STREAMS, Plan, Step
from .programs import FLOW_QUEUES
from .reasons import LOSES_CLAIMS, LOST_AFTER
from .stage import Stage, causing

STUCK = 90.0
"""Seconds without progress after which the round gives up: longer than a lease and the longest reconnect backoff."""
LATE_ON_RABBITMQ = 180.0
"""Seconds by which a delayed event may be late after a restart of RabbitMQ, as docs/reference/brokers.md says."""
STALLED_FLOW = 600.0
"""Seconds for which a flow may pause after two consumers have held its event, as extensions/flows/store.py says."""
LEAST = 4.0
"""Seconds of load in a round without faults."""
ALL_FLOWS = (*FLOW_QUEUES, STREAMING_FLOW)


def play(stage: Stage, faults: Mapping[str, Kind], folder: Path) -> list[Record]:
    """Returns the history, which ends with the final ``State``."""
    plan = stage.plan
    with stage:
        stage.set_up()
        for node in plan.nodes:
            stage.start(node)
        if _wait_for_load(stage):
            _cause_faults(stage, faults)
            _wait_for_publishers(stage)
            _wait_for_removers(stage, folder)
        for node in plan.publishers:
            with stage.harming(Harm.STOP, [node]):
                stage.stop(node)
        if any(workload.changing for workload in plan.workloads):
            stage.look("resume")
        _wait_for_consumers(stage)
        _wait_for_schedules(stage)
        if plan.streams:
            stage.look("unschedule")
        stage.history.write(_drain(stage))
        return stage.history.read()


def _wait_for_load(stage: Stage) -> bool:
    """Until every node has started, and an event of every queue has begun."""

    def at_work() -> bool:
        records = stage.history.read()
        started = [each for each in records if isinstance(each, Started)]
        if others := {each.product for each in started} - {str(Path(postroom.__file__).parent)}:
            raise RuntimeError(f"a process runs another Postroom than the one that is tested: {others}")
        begun = {each.event for each in records if isinstance(each, Began)}
        begun |= {each.step.flow for each in records if isinstance(each, StepBegan)}
        queues = len(stage.plan.workloads) + len(FLOW_QUEUES) * bool(stage.plan.flows)
        busy = {each.queue for each in records if isinstance(each, Publish) and each.event in begun}
        return len(busy) == queues and {each.node for each in started} >= set(stage.plan.nodes)

    if until(at_work, STARTUP_TIMEOUT, pause=0.25):
        return True
    stage.history.write(Trouble(time.monotonic(), "all", "did not begin to work"))
    return False


def _cause_faults(stage: Stage, faults: Mapping[str, Kind]) -> None:
    began = time.monotonic()
    tracks: dict[str, list[Step]] = {}
    for step in stage.plan.steps:
        tracks.setdefault(faults[step.fault].track, []).append(step)

    def follow(track: str) -> None:
        for step in tracks[track]:
            time.sleep(max(0.0, began + step.at - time.monotonic()))
            causing.set(step.fault)
            with stage.processes_lock if track == "processes" else contextlib.nullcontext():
                faults[step.fault].cause(stage, Random(step.seed))

    with ThreadPoolExecutor() as threads:
        list(threads.map(follow, tracks))
    time.sleep(max(0.0, began + LEAST - time.monotonic()))


def _wait_for_publishers(stage: Stage) -> None:
    """After the faults, every publisher must get further events confirmed."""
    since = time.monotonic()

    def idle() -> list[str]:
        records = stage.history.read()
        committed = {each.event for each in records if isinstance(each, Answer) and each.outcome == "committed"}
        nodes = [
            each.node for each in records if isinstance(each, Publish) and each.at > since and each.event in committed
        ]
        return [node for node in stage.plan.publishers if nodes.count(node) < 10]

    if not until(lambda: not idle(), STUCK, pause=0.25):
        for node in idle():
            stage.history.write(Trouble(time.monotonic(), node, "did not publish again after the faults"))


def _wait_for_removers(stage: Stage, folder: Path) -> None:
    """Waits for the commands that remove events, and lets no more begin. They may take longer than a publisher,
    which waits for them, has for its stop."""
    if any(workload.removals for workload in stage.plan.workloads):  # a short round could end before the first one
        until(lambda: any(isinstance(each, Remove) for each in stage.history.read()), STUCK, pause=0.25)
    lock = stage.enter_context((folder / REMOVERS_LOCK).open("a"))

    def is_locked() -> bool:
        with contextlib.suppress(BlockingIOError):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return True
        return False

    if not until(is_locked, 5 * STUCK):
        stage.history.write(Trouble(time.monotonic(), "a command that removes events", "did not end"))


def _wait_for_consumers(stage: Stage) -> None:
    """After the faults, every consumer must subscribe to every queue again, even if the others could do its work."""

    def lacking() -> list[str]:
        return [queue for queue, count in stage.look().consumers.items() if count < len(stage.plan.consumers)]

    if not until(lambda: not lacking(), STUCK, pause=1.0):
        stage.history.write(Trouble(time.monotonic(), "a consumer", f"did not subscribe to {lacking()} again"))


def _wait_for_schedules(stage: Stage) -> None:
    """After the faults, an event of each schedule must become due and run."""
    since = time.monotonic()
    names = [SCHEDULED] * bool(stage.plan.every) + list(STREAMS) * stage.plan.streams

    def lacking() -> list[str]:
        ticks = [each for each in stage.history.read() if isinstance(each, Ticked) and each.at - each.late > since]
        return [name for name in names if not any(tick.schedule == name for tick in ticks)]

    if names and not until(lambda: not lacking(), STUCK, pause=0.25):
        stage.history.write(Trouble(time.monotonic(), f"the schedules {lacking()}", "did not go on after the faults"))


def _drain(stage: Stage) -> State:
    """Waits until all is done, stops consumers and relays, and returns what is left."""
    nodes = stage.plan.consumers + stage.plan.relays
    for restarts_left in (2, 1, 0):
        drained = _wait_until_drained(stage)
        for node in nodes:
            with stage.harming(Harm.STOP, [node]):
                stage.stop(node)
        state = stage.look("results")
        # RabbitMQ does not show delayed events, nor those in hand. So a duplicate may turn up after all seemed done.
        if not (stage.plan.broker == "rabbitmq" and drained and state.left and restarts_left):
            break
        for node in nodes:
            stage.start(node)
        if any(each.is_task and f"ready in {each.queue}" in state.left for each in stage.plan.workloads):
            # It may be an orphan, which a consumer holds unseen until it counts as lost. A stop restarts that wait.
            _wait_for_consumers(stage)
            time.sleep(LOST_AFTER + stage.plan.margin)
    return state


def _wait_until_drained(stage: Stage) -> bool:
    began = progressed = time.monotonic()
    seen, was_idle = 0, False
    stuck = STUCK + (LATE_ON_RABBITMQ if stage.plan.broker == "rabbitmq" else 0.0)
    has_lost_claims = any(isinstance(each, Fault) and each.harm in LOSES_CLAIMS for each in stage.history.read())
    extra = 0.0
    while time.monotonic() < min(progressed + stuck, began + 5 * stuck) + extra:
        state = stage.look()
        if has_lost_claims and time.monotonic() > progressed + STUCK / 2:
            extra = max(extra, STALLED_FLOW * any(_may_be_stalled(queue, state) for queue in ALL_FLOWS))
        if _has_only_obsolete_events(state):
            state = stage.look("hasten")
        # The ticks of the schedule in the code never end.
        records = [each for each in stage.history.read() if not isinstance(each, Ticked) or each.schedule in STREAMS]
        is_idle = not state.left and (stage.plan.broker != "rabbitmq" or _is_complete(stage.plan, records, state))
        # The queues are not counted at the same moment, and a flow moves between them in both directions.
        if is_idle and (not (stage.plan.flows or stage.plan.streams) or (was_idle and len(records) == seen)):
            return True
        was_idle = is_idle
        if len(records) > seen:
            seen, progressed = len(records), time.monotonic()
        time.sleep(min(0.3 + (time.monotonic() - began) / 10, 3.0))
    return False


def _may_be_stalled(queue: str, state: State) -> bool:
    """Whether a flow of the queue counts as running, although the queue has only delayed events."""
    left = {what for what in ("running", "delayed", "ready", "in_hand") if f"{what} in {queue}" in state.left}
    return left == {"running", "delayed"}


def _has_only_obsolete_events(state: State) -> bool:
    """Whether all flows have ended, and only their delayed events are left. A duplicate of a flow's event waits for
    ten minutes, in case it is needed. It must change nothing when it is due."""
    delayed = tuple(f"delayed in {queue}" for queue in ALL_FLOWS)
    counted = [what for what in state.left if not what.startswith("rows in")]
    return bool(counted) and all(what.startswith(delayed) for what in counted)


def _is_complete(plan: Plan, records: list[Record], state: State) -> bool:
    """Whether every event has its outcome and every timer of a flow is due. RabbitMQ does not show delayed events."""
    if plan.flows and any(isinstance(each, Reached) and state.at < each.at + plan.flows.timeout for each in records):
        return False
    return checker.is_complete(plan, [*records, state])
