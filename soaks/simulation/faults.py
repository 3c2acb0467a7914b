"""The faults of a simulated round. Most of them wait until their victim reaches a drawn step, so they also hit the
short moments between two of its actions, such as the one before a commit."""

import signal
import time
from collections.abc import Iterable
from functools import partial
from random import Random

from soaks.chaos import faults
from soaks.chaos.faults import Kind
from soaks.chaos.history import Harm
from soaks.chaos.plan import Plan, Step
from testbed.simulator.broker import LEASE, NODE
from testbed.simulator.kernel import Process

from .stage import SimulatedStage

FAULTS: dict[str, Kind] = {}
fault = partial(faults.fault, among=FAULTS)

STEPS = (
    *(("commit",), ("answer to commit",), ("statement",), ("send",), ("fork",)),
    *(("results", "answer to results"), ("publish", "answer to publish")),
    *(("reschedule", "bury", "note"), ("answer to reschedule", "answer to bury", "answer to note")),
)
"""The kinds of steps. Each is drawn equally often, however rare its steps are."""
PATIENCE = 0.5
"""Seconds for which a fault waits for its step. Then it strikes wherever its victim is."""


def draw(plan: Plan) -> list[Step]:
    """Returns the faults of a round. Rounds with few of them leave the checker few excuses."""
    chance = Random(f"{plan.seed} simulated faults")
    weights = {name: kind.weight for name, kind in FAULTS.items() if kind.applies(plan)}
    names = chance.choices(list(weights), list(weights.values()), k=chance.choice((0, 2, 6, 12, 24, 48, 96)))
    times = sorted(round(chance.uniform(0.2, 4 + len(names) / 2), 3) for _ in names)
    steps = [Step(at, name, chance.randrange(10**6)) for at, name in zip(times, names, strict=True)]
    if steps and chance.random() < 0.3:
        for _ in range(chance.randint(1, 4)):
            steps.append(Step(round(chance.uniform(0.2, times[-1]), 3), "change_limits", chance.randrange(10**6)))
    return sorted(steps, key=lambda step: step.at)


def _at_a_step(stage: SimulatedStage, chance: Random, name: str = "") -> tuple[str, Process | None]:
    """Waits until a process of any consumer, or one with this ``name``, reaches a step of a drawn kind. Returns its
    node and the process, or else a drawn node and None."""
    steps = chance.choice(STEPS)

    def is_wanted(process: Process, step: str) -> bool:
        return step in steps and process.environment.get(NODE) in stage.plan.consumers and name in ("", process.name)

    process = stage.machine.kernel.catch(is_wanted, PATIENCE)
    return (process.environment[NODE] if process else chance.choice(stage.plan.consumers)), process


def _signal(processes: Iterable[Process], number: int) -> None:
    for process in processes:
        process.signal(number)


def _a_while(chance: Random) -> None:
    time.sleep(chance.choice((0.05, 0.3, 1.0, 3.0)))


# Processes


@fault("processes", 3)
def kill_consumer(stage: SimulatedStage, chance: Random) -> None:
    node, _ = _at_a_step(stage, chance)
    with stage.harming(Harm.KILL, [node]):
        stage.kill(node)
    time.sleep(chance.choice((0, 0, 1)))
    stage.start(node)


@fault("processes", 8)
def kill_executor(stage: SimulatedStage, chance: Random) -> None:
    node, caught = _at_a_step(stage, chance, "executor")
    _kill_one(stage, node, [caught] if caught else stage.children(node, "executor"), chance)


def _kill_one(stage: SimulatedStage, node: str, executors: list[Process], chance: Random) -> None:
    if executors:
        executor = chance.choice(executors)
        with stage.harming(Harm.KILL_EXECUTOR, [node], executor.pid):
            executor.signal(signal.SIGKILL)


@fault("processes", 1.5)
def lose_template(stage: SimulatedStage, chance: Random) -> None:
    """A template is killed or frozen, and the consumer needs it right afterwards."""
    node = chance.choice(stage.plan.consumers)
    first, then = (chance.choice((signal.SIGKILL, other)) for other in (signal.SIGSTOP, signal.SIGCONT))
    templates = stage.children(node, "template")
    with stage.harming(Harm.STALL, [node], how=f"{first.name}, then {then.name}"):
        _signal(templates, first)
        _kill_one(stage, node, stage.children(node, "executor"), chance)
        _a_while(chance)
        _signal(templates, then)


@fault("processes", 2)
def freeze(stage: SimulatedStage, chance: Random) -> None:
    """SIGSTOP to a consumer, to its executors or to both, for less than any timeout."""
    node, _ = _at_a_step(stage, chance)
    own, executors = [stage.process(node)], stage.children(node, "executor")
    processes = chance.choice((own, executors, own + executors))
    with stage.harming(Harm.STALL, [node]):
        _signal(processes, signal.SIGSTOP)
        _a_while(chance)
        _signal(processes, signal.SIGCONT)


@fault("processes", 0.3)
def freeze_beyond_the_lease(stage: SimulatedStage, chance: Random) -> None:
    node, _ = _at_a_step(stage, chance)
    processes = [stage.process(node), *chance.choice(([], stage.children(node, "executor")))]
    with stage.harming(Harm.EXPIRE, [node]):
        _signal(processes, signal.SIGSTOP)
        for session in stage.machine.broker.sessions_of(node):
            session.lose()
        time.sleep(LEASE + 1)
        _signal(processes, signal.SIGCONT)


@fault("processes", 2)
def deploy(stage: SimulatedStage, chance: Random) -> None:
    """A graceful restart of one consumer."""
    node, _ = _at_a_step(stage, chance)
    with stage.harming(Harm.STOP, [node]):
        stage.stop(node)
    stage.start(node)


@fault("processes", 1.5)
def reload(stage: SimulatedStage, chance: Random) -> None:
    """SIGHUP, after which new executors take over while the old ones finish their events."""
    node, _ = _at_a_step(stage, chance)
    _reload(stage, node)


def _reload(stage: SimulatedStage, node: str) -> None:
    stage.wait_for_handler(node, signal.SIGHUP)
    with stage.harming(Harm.RELOAD, [node]):
        stage.process(node).signal(signal.SIGHUP)


@fault("processes", 0)  # ``draw`` adds it several times to some rounds, so that the limits also go again.
def change_limits(stage: SimulatedStage, chance: Random) -> None:
    """A release gives a limit to the workloads without keys, or removes it. The consumers reload one by one."""
    stage.has_added_limits = not stage.has_added_limits
    _at_a_step(stage, chance)
    with stage.harming(Harm.STALL, stage.plan.consumers):
        for node in stage.plan.consumers:
            _reload(stage, node)
            _a_while(chance)


# The network and the broker


@fault("network", 5)
def cut_connections(stage: SimulatedStage, chance: Random) -> None:
    """The connections end, and new ones fail for a while, which is sometimes longer than the lease."""
    node, _ = _at_a_step(stage, chance)
    nodes, broker = chance.choice(([node], [node], stage.plan.nodes)), stage.machine.broker
    with stage.harming(Harm.DISCONNECT, nodes):
        for each in nodes:
            broker.cut(each)
        time.sleep(chance.choices((0.0, 0.3, 2.0, LEASE + 1), (8, 4, 2, 1))[0])
        for each in nodes:
            broker.mend(each)


@fault("network", 1)
def delay_connections(stage: SimulatedStage, chance: Random) -> None:
    node = chance.choice(stage.plan.nodes)
    with stage.harming(Harm.STALL, [node]):
        stage.machine.broker.links[node].latency = chance.choice((0.02, 0.15))
        _a_while(chance)
        stage.machine.broker.links[node].latency = 0.0


@fault("servers", 1.5)
def pause_queue(stage: SimulatedStage, chance: Random) -> None:
    queue = chance.choice(stage.plan.workloads).queue
    with stage.harming(Harm.STALL, stage.plan.consumers, how=queue):
        stage.machine.broker.pause(queue)
        _a_while(chance)
        stage.machine.broker.resume(queue)
