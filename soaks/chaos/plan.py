"""The plan of a round: its processes, workloads and faults. It depends only on the seed and the broker."""

from random import Random

from msgspec import Struct

from .programs import FlowLoad, draw_load
from .workloads import (
    WORKLOADS,
    Workload,
    add_removals,
    batches,
    crowd_slots,
    tasks,
    vary_execution,
    vary_keys,
    vary_limits,
    vary_operation,
)

FILE = "plan.json"
SCHEDULED = "ticks"
"""The queue of the schedule."""
STREAMING_JOB, STREAMING_FLOW = STREAMS = ("streaming-job", "streaming-flow")
"""The queues that write output. Each has a schedule of the same name, which is set at run time."""
STREAM_INTERVAL = 2  # whole seconds, so that the ids of the events sort by their times
STREAM_CONCURRENCY = 2
SIMULATED = "simulated"
"""The broker and the framework of a round of the soak ``simulation``."""
FRAMEWORKS = ("django", "sqlalchemy", "async-sqlalchemy")


class Step(Struct):
    """A fault, ``at`` so many seconds into the round. It draws its victim and its duration from ``seed``."""

    at: float
    fault: str
    seed: int


class Pool(Struct, frozen=True):
    """The pool that all queues of a consumer share: its processes, and the threads in each."""

    processes: int
    threads: int


SMALL_POOLS = (Pool(1, 1), Pool(2, 1), Pool(3, 1), Pool(1, 2), Pool(2, 2))
LARGE_POOLS = (Pool(1, 8), Pool(2, 4), Pool(3, 8))


class Plan(Struct):
    """``database`` is the application's, and ``framework`` is how it uses that. ``pooled``: the nodes that connect
    through PgBouncer. Half of the rounds have ``flows`` beside their workloads. Some consumers have shared ``pools``,
    and the ``unforked`` ones import the application in each executor. Some rounds have a schedule, which is due
    ``every`` so many seconds, and some an entry of Celery's ``beat`` schedule. ``options`` are further flags of
    consumers. With ``on_buried``, the application has such a hook, which takes so many seconds. A round with
    ``streams`` runs ``app/streams.py`` too.

    ``pause`` is the seconds between a publisher's first steps. It grows, so that a long outage does not leave a
    backlog of minutes. ``margin`` is the seconds within which an undisturbed process has told the broker what it did,
    or has noticed a fault. It usually takes milliseconds."""

    seed: int
    broker: str
    database: str
    workloads: list[Workload]
    consumers: list[str]
    publishers: list[str]
    relays: list[str]
    pooled: list[str]
    steps: list[Step]
    flows: FlowLoad | None = None
    pools: dict[str, Pool] = {}
    unforked: list[str] = []
    framework: str = "django"
    every: float | None = None
    beat: float | None = None
    options: dict[str, list[str]] = {}
    on_buried: float | None = None
    streams: bool = False
    pause: float = 0.1
    margin: float = 5.0

    @property
    def nodes(self) -> list[str]:
        return self.consumers + self.publishers + self.relays

    @property
    def shared(self) -> bool:
        """Whether the application's database is the broker. Otherwise transactions publish through the outbox."""
        return (self.broker, self.database) == ("postgresql", "postgres") or self.broker == SIMULATED

    @property
    def tasks(self) -> list[Workload]:
        return [workload for workload in self.workloads if workload.is_task]

    def is_async(self, workload: Workload) -> bool:
        return workload.is_async or (workload.once and self.framework == "async-sqlalchemy")

    def is_apart(self, workload: Workload) -> bool:
        """Whether the queue has executors of its own beside a shared pool."""
        return workload.dedicated and bool(len(self.workloads) > 1 or self.flows or self.every)

    def grace(self, consumer: str) -> float:
        """Returns the seconds that running events get when this consumer is stopped."""
        flags = self.flags(consumer)
        if "--grace" in flags:
            return float(flags[flags.index("--grace") + 1])
        return 25.0

    def flags(self, consumer: str) -> list[str]:
        """Returns the options that were drawn for this consumer."""
        pool = self.pools.get(consumer)
        size = [] if pool is None else ["--processes", str(pool.processes), "--threads", str(pool.threads)]
        return size + ["--no-fork"] * (consumer in self.unforked) + self.options.get(consumer, [])


def draw(seed: int, broker: str, framework: str | None = None) -> Plan:
    """A plan without faults: ``faults.draw`` adds them. A ``framework`` changes nothing else of it."""
    chance = Random(f"{seed} {broker}")
    usual = "postgres" if broker == "postgresql" else "sqlite"
    plan = Plan(
        seed=seed,
        broker=broker,
        database=chance.choice([usual] * 9 + ["sqlite", "postgres", "mariadb"]),
        workloads=[workload(chance) for workload in chance.sample(WORKLOADS, chance.choice((1, 2, 3, 4)))],
        consumers=_nodes("consumer", chance.choice((1, 2, 2, 3))),
        publishers=_nodes("publisher", chance.choice((1, 1, 2))),
        relays=[],
        pooled=[],
        steps=[],
    )
    if not plan.shared:
        plan.relays = _nodes("relay", chance.choice((1, 1, 2)))
    if broker == "postgresql" and chance.random() < 0.2:
        plan.pooled = sorted(chance.sample(plan.nodes, chance.randint(1, len(plan.nodes))))
    if chance.random() < 0.5:
        plan.flows = draw_load(chance)
    has_slow_jobs = any(workload.queue == "slow" for workload in plan.workloads)
    sizes = LARGE_POOLS if has_slow_jobs else SMALL_POOLS + LARGE_POOLS
    plan.pools = {node: chance.choice(sizes) for node in plan.consumers if chance.random() < 0.6}
    plan.unforked = [node for node in plan.consumers if chance.random() < 0.15]
    for workload in plan.workloads:
        vary_execution(workload, chance, all_fork=not plan.unforked)
    if (of_batches := Random(f"{seed} batches")).random() < 0.3:  # it changes nothing else that a seed draws
        plan.workloads.append(batches(of_batches))
    of_operation = Random(f"{seed} operation")
    for workload in plan.workloads:
        vary_operation(workload, of_operation)
    plan.every = of_operation.choice((None, None, None, 0.5, 2.0))
    if Random(f"{seed} removals 84").random() < 0.35:
        for workload in plan.workloads:
            add_removals(workload)
    # With these numbers, the seeds that the tests play draw none of the following.
    has_jobs, is_awaited = (Random(f"{seed} {part}").random() < 0.3 for part in ("jobs 2", "awaited 13"))
    for workload in plan.workloads:
        workload.is_job = has_jobs and not workload.batch_size and not workload.bulks
        is_shared = Random(f"{seed} shared {workload.queue}").random() < 0.6
        workload.is_shared = is_shared and workload.is_job and not workload.unique
        workload.awaited = is_awaited
    for workload in plan.workloads if broker != "rabbitmq" else ():
        vary_keys(workload, Random(f"{seed} keys {workload.queue}"))
    for workload in plan.workloads:
        vary_limits(workload, Random(f"{seed} limits {workload.queue}"), has_lines=broker != "rabbitmq")
        if workload.queue == "limited" and broker != "rabbitmq" and Random(f"{seed} crowded").random() < 0.4:
            crowd_slots(workload)
    if (of_tasks := Random(f"{seed} tasks 5")).random() < 0.3:
        plan.workloads += tasks(of_tasks)
    plan.streams = broker != SIMULATED and Random(f"{seed} streams 10").random() < 0.4

    # A generator of its own, so that the rest of a plan is the same with each framework.
    plan.framework = framework or Random(f"{seed} framework 50").choice(("django", *FRAMEWORKS))
    if (plan.framework, plan.database) == ("async-sqlalchemy", "mariadb"):  # no async driver is installed
        plan.framework = "sqlalchemy"
    return plan


def _nodes(kind: str, count: int) -> list[str]:
    return [f"{kind}-{number}" for number in range(1, count + 1)]
