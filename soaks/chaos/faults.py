"""The faults. Each is a function that causes it, repairs what an operator would repair, and records its harm.

Faults of one track follow one another. Those of different tracks overlap.
"""

import contextlib
import os
import signal
import time
from collections.abc import Callable, Iterator
from functools import partial
from random import Random
from typing import Literal

from msgspec import Struct

from testbed.postgres import Postgres, Replica
from testbed.scene import executors_of, is_template, kill, serving_executors_of
from testbed.waiting import eventually

from .connections import max_connections
from .history import Harm
from .plan import Plan, Step
from .stage import EPOCH, Stage

SPAN = 8.0
"""Faults are due within so many seconds of the round's start."""
BEYOND_THE_LEASE = 40.0

Cause = Callable[[Stage, Random], None]
Track = Literal["processes", "network", "servers"]


class Kind(Struct):
    cause: Cause
    track: Track
    weight: float
    applies: Callable[[Plan], object]


FAULTS: dict[str, Kind] = {}


def fault(
    track: Track, weight: float, applies: Callable[[Plan], object] = lambda _: True, among: dict[str, Kind] = FAULTS
) -> Callable[[Cause], Cause]:
    """Adds a fault to those that are drawn for the plans to which it ``applies``."""

    def add(cause: Cause) -> Cause:
        among[cause.__name__] = Kind(cause, track, weight, applies)
        return cause

    return add


def draw(plan: Plan) -> list[Step]:
    """The faults of a round. One round in seven has none. A fault without a weight is not drawn in the place of
    another, but added to a quarter of the rounds that have faults."""
    chance = Random(f"{plan.seed} {plan.broker} faults")
    weights = {name: kind.weight for name, kind in FAULTS.items() if kind.applies(plan)}
    names = chance.choices(list(weights), list(weights.values()), k=chance.choice((0, 1, 1, 2, 3, 4, 6)))
    times = sorted(round(chance.uniform(0.5, SPAN), 1) for _ in names)
    steps = [Step(at, name, chance.randrange(10**6)) for at, name in zip(times, names, strict=True)]
    for name, weight in weights.items():
        if steps and not weight and chance.random() < 0.25:
            steps.append(Step(round(chance.uniform(0.5, SPAN), 1), name, chance.randrange(10**6)))
    return sorted(steps, key=lambda step: step.at)


def _has_server(plan: Plan) -> bool:
    return plan.broker != "sqlite"


def _is_shared(plan: Plan) -> bool:
    return plan.shared


def _forking(plan: Plan) -> list[str]:
    return [node for node in plan.consumers if node not in plan.unforked]


def _a_while(chance: Random) -> None:
    time.sleep(chance.choice((0.2, 1.0, 2.0, 5.0)))


def _signal(pids: list[int], number: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


# Processes


@fault("processes", 3)
def kill_consumer(stage: Stage, chance: Random) -> None:
    _kill(stage, chance.choice(stage.plan.consumers), chance)


@fault("processes", 2)
def kill_publisher(stage: Stage, chance: Random) -> None:
    _kill(stage, chance.choice(stage.plan.publishers), chance)


@fault("processes", 1, lambda plan: plan.relays)
def kill_relay(stage: Stage, chance: Random) -> None:
    _kill(stage, chance.choice(stage.plan.relays), chance)


def _kill(stage: Stage, node: str, chance: Random) -> None:
    with stage.harming(Harm.KILL, [node]):
        stage.kill(node)
    time.sleep(chance.choice((0, 0, 2)))
    stage.start(node)


@fault("processes", 3)
def kill_executor(stage: Stage, chance: Random) -> None:
    _kill_an_executor(stage, chance.choice(stage.plan.consumers), chance)


def _kill_an_executor(stage: Stage, node: str, chance: Random) -> None:
    if executors := serving_executors_of(stage.pid(node)):
        pid = chance.choice(executors)
        with stage.harming(Harm.KILL_EXECUTOR, [node], pid):
            kill(pid)


@fault("processes", 1.5, _forking)
def kill_template(stage: Stage, chance: Random) -> None:
    """It runs no events, so its death excuses nothing. Half of the time, the consumer needs it right afterwards."""
    node, templates = _a_template(stage, chance)
    with stage.harming(Harm.STALL, [node]):
        _signal(templates, signal.SIGKILL)
    if chance.random() < 0.5:
        _kill_an_executor(stage, node, chance)


@fault("processes", 1.5, _forking)
def freeze_template(stage: Stage, chance: Random) -> None:
    """The consumer needs a new executor while its template is frozen. Then the template goes on or is killed, or it
    stays frozen, so that the consumer has to give it up."""
    node, templates = _a_template(stage, chance)
    ending = chance.choice((signal.SIGCONT, signal.SIGCONT, signal.SIGKILL, signal.SIGKILL, signal.SIGSTOP))
    with stage.harming(Harm.STALL, [node], how=f"then {ending.name}"):
        _signal(templates, signal.SIGSTOP)
        _kill_an_executor(stage, node, chance)
        _a_while(chance)
        _signal(templates, ending)


def _a_template(stage: Stage, chance: Random) -> tuple[str, list[int]]:
    """Returns a consumer that may fork, and the id of its template if it has one."""
    node = chance.choice(_forking(stage.plan))
    return node, [pid for pid in executors_of(stage.pid(node)) if is_template(pid)]


@fault("processes", 3)
def freeze(stage: Stage, chance: Random) -> None:
    """SIGSTOP to any process, for less than any timeout."""
    node = chance.choice(stage.plan.nodes)
    own, executors = [stage.pid(node)], executors_of(stage.pid(node))
    pids = chance.choice((own, executors or own, own + executors))
    with stage.harming(Harm.STALL, [node]):
        _signal(pids, signal.SIGSTOP)
        _a_while(chance)
        _signal(pids, signal.SIGCONT)


@fault("processes", 0.3)
def freeze_beyond_the_lease(stage: Stage, chance: Random) -> None:
    node = chance.choice(stage.plan.consumers)
    pids = [stage.pid(node), *chance.choice(([], executors_of(stage.pid(node))))]
    with stage.harming(Harm.EXPIRE, [node]):
        _signal(pids, signal.SIGSTOP)
        time.sleep(BEYOND_THE_LEASE)
        _signal(pids, signal.SIGCONT)


@fault("processes", 2)
def deploy(stage: Stage, chance: Random) -> None:
    """A rolling, graceful restart of consumers and relays."""
    for node in stage.plan.consumers + stage.plan.relays:
        with stage.harming(Harm.STOP, [node]):
            stage.stop(node)
        stage.start(node)


# The network between the nodes and the broker


def _some_nodes(stage: Stage, chance: Random) -> list[str]:
    plan = stage.plan
    return chance.choice(([chance.choice(plan.consumers)], [chance.choice(plan.nodes)], plan.nodes))


@fault("network", 3, _has_server)
def cut_connections(stage: Stage, chance: Random) -> None:
    nodes = _some_nodes(stage, chance)
    with stage.harming(Harm.DISCONNECT, nodes):
        for node in nodes:
            stage.links[node].cut()


@fault("network", 2, _has_server)
def silence_connections(stage: Stage, chance: Random) -> None:
    """Nothing passes, in one direction or in both. Then the connections go on, or are reset."""
    nodes = _some_nodes(stage, chance)
    links = [stage.links[node] for node in nodes]
    up, down = chance.choice(((True, True), (True, False), (False, True)))
    with stage.harming(Harm.SILENCE, nodes):
        for link in links:
            link.up.held, link.down.held = up, down
        time.sleep(chance.choices((1.0, 5.0, BEYOND_THE_LEASE), (5, 5, 1))[0])
        reset = chance.random() < 0.5
        for link in links:
            if reset:
                link.cut()
            link.up.held = link.down.held = False


@fault("network", 1, _has_server)
def delay_connections(stage: Stage, chance: Random) -> None:
    nodes = _some_nodes(stage, chance)
    ways = [way for node in nodes for way in (stage.links[node].up, stage.links[node].down)]
    latency = chance.choice((0.02, 0.15))
    with stage.harming(Harm.STALL, nodes):
        for way in ways:
            way.latency = latency
        time.sleep(4)
        for way in ways:
            way.latency = 0.0


# Servers


@fault("servers", 2, _has_server)
def crash_broker(stage: Stage, chance: Random) -> None:
    """SIGKILL to the whole server, or to one process of PostgreSQL, which then recovers without a restart."""
    server, away = stage.server, chance.choice((0, 2))
    one_process = isinstance(server, Postgres) and chance.random() < 0.4
    with stage.harming(Harm.DISCONNECT, stage.plan.nodes, how="one process" if one_process else ""):
        if one_process:
            ready = "database system is ready to accept connections"
            before = server.log().count(ready)
            server.crash()
            eventually(lambda: server.log().count(ready) > before, server.log)
        else:
            server.kill()
            time.sleep(away)
            server.start()


@fault("servers", 1.5, _has_server)
def restart_broker(stage: Stage, chance: Random) -> None:
    with stage.harming(Harm.DISCONNECT, stage.plan.nodes):
        stage.server.restart()


@fault("servers", 3, lambda plan: plan.database != "sqlite" and not plan.shared)
def crash_database(stage: Stage, chance: Random) -> None:
    """The application's database, where that is not the broker."""
    with stage.harming(Harm.DISCONNECT, stage.plan.nodes):
        stage.database_server.kill()
        stage.database_server.start()


@fault("servers", 0)
def read_everything(stage: Stage, chance: Random) -> None:
    """An operator looks at the delayed events and the dead letters. No harm is recorded, so this excuses nothing."""
    for _ in range(chance.choice((1, 3))):
        stage.look("read")


@fault("servers", 0, lambda plan: plan.broker == "postgresql")
def lock_rows(stage: Stage, chance: Random) -> None:
    """Another transaction locks the rows of the oldest events, some of which consumers are about to settle."""
    with stage.processes_lock, stage.harming(Harm.STALL, stage.plan.nodes):
        lock = "SELECT FROM postroom.{} ORDER BY seq LIMIT 5 FOR UPDATE SKIP LOCKED"
        wait = f"SELECT pg_sleep({chance.choice((0.3, 2.0))})"
        stage.server.execute(f"{lock.format('events')}; {lock.format('delayed')}; {wait}", stage.name)
        time.sleep(1.5)  # consumers try their settlements again once a second


@fault("servers", 0, lambda plan: plan.broker == "postgresql")
def flood_notifications(stage: Stage, chance: Random) -> None:
    """Eight more sessions subscribe to every queue and then hang until their short lease ends, and many notifications
    arrive. So the real consumers stop listening and poll."""
    lease = chance.choice((1.5, 3.0))
    with stage.processes_lock, stage.harming(Harm.STALL, stage.plan.nodes), _counting_switches(stage):
        stage.server.execute(
            f"""
            WITH crowd AS (
                INSERT INTO postroom.sessions (id, lease, direct, name)
                SELECT 2147483647 - n, extract(epoch FROM now()) + {lease}, false, 'crowd'
                FROM generate_series(1, 8) n ON CONFLICT DO NOTHING RETURNING id
            ) INSERT INTO postroom.subscriptions SELECT crowd.id, name FROM crowd, postroom.queues;
            SELECT pg_notify('postroom', 'other' || n) FROM generate_series(1, 200) n; NOTIFY postroom
            """,
            stage.name,
        )
        time.sleep(lease + 1)


@contextlib.contextmanager
def _counting_switches(stage: Stage) -> Iterator[None]:
    """Counts the consumers that connect without a pooler, and those of them whose UNLISTEN the server confirms during
    the block. The two numbers may differ, because another fault may have disconnected or replaced a consumer."""
    ways = {node: stage.links[node].down for node in stage.plan.consumers if node not in stage.plan.pooled}
    switched: set[str] = set()

    def watch(node: str, data: bytes) -> None:
        if b"UNLISTEN\0" in data:
            switched.add(node)

    for node, way in ways.items():
        way.tap = partial(watch, node)
    yield
    for way in ways.values():
        way.tap = None
    stage.counts.update(flooded_consumers=len(ways), switched_to_polling=len(switched))


@fault("servers", 3, lambda plan: plan.pooled)
def crash_pooler(stage: Stage, chance: Random) -> None:
    with stage.harming(Harm.DISCONNECT, stage.plan.pooled):
        stage.pooler.kill()
        stage.pooler.start()


@fault("servers", 3, _is_shared)
def fail_over(stage: Stage, chance: Random) -> None:
    """A replica takes over that lacks the last moments."""
    replica = stage.keep(Replica(stage.server))
    with stage.harming(Harm.REWIND, stage.plan.nodes):
        replica.catch_up()
        replica.cut_off()
        time.sleep(chance.choice((0.3, 1.0, 3.0)))
        stage.server.kill()
        replica.promote()
        stage.switch_to(replica)


@fault("servers", 1, _is_shared)
def restore_backup(stage: Stage, chance: Random) -> None:
    """A dump is taken under load, and restored into another cluster a little later."""
    other, how = _other_cluster(stage, chance)
    with stage.harming(Harm.REWIND, stage.plan.nodes, how=how):
        other.restore(stage.name, stage.server.dump(stage.name))
        _a_while(chance)
        stage.switch_to(other)


@fault("servers", 1.5, _is_shared)
def move(stage: Stage, chance: Random) -> None:
    """Clients are locked out, and the database is dumped and restored into another cluster."""
    _move(stage, chance, "copied")


@fault("servers", 2, _is_shared)
def cut_over(stage: Stage, chance: Random) -> None:
    """A move by logical replication, which copies rows but not sequences. Its last step, if it is not forgotten, sets
    each sequence to the highest number in its table, and a queue's table may be empty."""
    _move(stage, chance, chance.choice(("set from rows", "set from rows", "forgotten")))


def _move(stage: Stage, chance: Random, sequences: Literal["copied", "set from rows", "forgotten"]) -> None:
    plan = stage.plan
    other, how = _other_cluster(stage, chance)
    stopped = chance.choice(([], plan.consumers, plan.publishers, plan.publishers + plan.consumers))
    with stage.stopped(stopped):
        time.sleep(chance.choice((0, 2, 2)))  # in which the queues may fill or drain
        with stage.harming(Harm.DISCONNECT, plan.nodes, how=f"{how}, sequences {sequences}"):
            stage.lock_out()
            other.restore(stage.name, stage.server.dump(stage.name))
            if sequences != "copied":
                other.restart_sequences(stage.name, after_rows=sequences == "set from rows")
            stage.switch_to(other)


def _other_cluster(stage: Stage, chance: Random) -> tuple[Postgres, str]:
    """A new cluster, whose transaction ids are lower or higher than those of the round's first one."""
    epoch = EPOCH + chance.choice((-1, -1, 1))
    other = stage.keep(Postgres(epoch=epoch))
    other.set_max_connections(max_connections(stage.plan))
    return other, f"to {'lower' if epoch < EPOCH else 'higher'} transaction ids"
