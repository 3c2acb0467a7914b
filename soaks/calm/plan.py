"""What a seed draws: an API, its workers, their jobs, and what an operator does meanwhile."""

import heapq
import random
from collections.abc import Callable

from msgspec import Struct

APIS = ("job", "job", "job", "async", "async", "process_queue", "django", "celery", "flow", "mail")
KEYS = {
    "order_by": {"order_by": "tenant"},
    "limit_by": {"limit_by": "tenant", "limit": 2},
    "rate": {"rate": "3/s"},
}
RATE = 3
KEYED_SLOTS = 8
"""How many jobs can run at a time in a round with keys: one for each tenant, or two with ``limit_by``."""
FIRST_SLOTS = 8
"""How many jobs a worker that sizes itself runs at first."""
MOST_SLOTS = 48
"""The work is drawn for at most so many slots, so that it needs little CPU time."""

LENGTHS: dict[str, Callable[[random.Random], float]] = {
    "short": lambda rng: rng.uniform(0.5, 3),
    "even": lambda rng: 4.0,
    "slow": lambda rng: rng.uniform(6, 10),
    "long": lambda rng: rng.uniform(15, 25),
    "mixed": lambda rng: rng.choice([0, 0.05, 0.05, rng.uniform(0.2, 2), rng.uniform(5, 25)]),
}
LAST_JOB_SECONDS = 3.0
RESTART_JOB_SECONDS = 4.0
"""The longest job in a round whose workers stop before their successors start. A worker's other slots are idle until
its last job has ended, so a longer one would let luck decide the round's time."""
ADDED_AT = 5.0


class Call(Struct, frozen=True):
    """A job that is enqueued ``at`` so many seconds after the work has begun."""

    number: int
    seconds: float
    tenant: int = 0
    at: float = 0.0


class Plan(Struct, kw_only=True):
    """``slots`` is the concurrency of each worker, or None for the default. The jobs of ``warm_up`` end before
    those of ``work`` are enqueued. ``operation`` is empty, or one of these:

    - ``add``: further workers start, as many as ``added``.
    - ``reload``: all workers get SIGHUP, twice.
    - ``restart``: each worker in turn stops, and then its successor starts.
    - ``replace``: each worker in turn stops once its successor has started.
    """

    seed: int
    api: str = "job"
    workers: int = 1
    slots: int | None = None
    key: str = ""
    operation: str = ""
    added: int = 0
    lengths: str = "even"
    bursts: int = 1
    has_delivery_limit: bool = True
    warm_up: list[Call] = []
    work: list[Call] = []

    @property
    def options(self) -> dict[str, object]:
        """The options with which the application declares its job."""
        if self.slots is None:
            return KEYS.get(self.key, {})
        return {"concurrency": self.slots}

    @property
    def uses_django(self) -> bool:
        return self.api in ("django", "flow", "mail")

    @property
    def keeps_order(self) -> bool:
        """Whether only one slot ever runs the jobs. Mail has no order, because a sender's first mails are urgent."""
        has_one_slot = self.workers == 1 and self.slots == 1 and self.operation not in ("add", "replace")
        return has_one_slot and self.api != "mail"

    def __str__(self) -> str:
        parts = [
            self.api,
            f"{self.workers} x {self.slots or 'default'} slots",
            self.key,
            f"{len(self.warm_up)} quick jobs first" * bool(self.warm_up),
            f"{len(self.work)} {self.lengths} jobs",
            f"{self.bursts} bursts" * (self.bursts > 1),
            f"add {self.added}" if self.added else self.operation,
            "delivery-limit" * self.has_delivery_limit,
        ]
        return ", ".join(filter(None, parts))


def draw(seed: int) -> Plan:
    rng = random.Random(seed)
    plan = Plan(
        seed=seed,
        api=rng.choice(APIS),
        workers=rng.choice([1, 2, 2, 3, 4]),
        slots=rng.choice([None, None, 1, 2, 4]),
        operation=rng.choice(["", "", "add", "reload", "restart", "replace"]),
        lengths=rng.choice([*LENGTHS, "mixed"]),
        bursts=rng.choice([1, 1, 3]),
        has_delivery_limit=rng.random() < 0.7,
        warm_up=_quick_jobs(rng.choice([0, 40, 40])),
    )
    if plan.api in ("job", "async") and rng.random() < 0.35:
        plan.key = rng.choice(list(KEYS))
        plan.slots = None
        plan.warm_up = plan.warm_up[:6]
    elif rng.random() < 0.12:
        plan.workers = plan.slots = 1
    if plan.api in ("process_queue", "celery") and plan.slots is None:
        plan.slots = rng.choice([1, 4])  # These do not size themselves.
    if plan.operation == "restart" and plan.lengths in ("slow", "long"):
        plan.lengths = "even"
    if plan.operation == "add":
        plan.workers = min(plan.workers, 3)
        plan.added = rng.randint(1, 4 - plan.workers)
    plan.work = _fill(plan, rng, seconds=rng.uniform(35, 45))
    return plan


def short_plan(seed: int) -> Plan:
    """Returns the round of the short form: slow jobs follow quick ones, and both workers are replaced meanwhile."""
    work = [Call(number, seconds=3.0) for number in range(48)]
    return Plan(seed=seed, workers=2, slots=4, operation="replace", warm_up=_quick_jobs(40), work=work)


def _quick_jobs(count: int) -> list[Call]:
    return [Call(number, seconds=0.0) for number in range(-count, 0)]


def _fill(plan: Plan, rng: random.Random, seconds: float) -> list[Call]:
    """Returns jobs that keep the slots of an ideal fleet busy for about so many ``seconds``.

    The jobs get shorter towards the end, so that the round's time does not depend on where the last long one lands.
    A burst arrives when the ideal fleet begins to need it, so a fleet that falls behind does not catch up.

    Workers that size themselves must grow if their jobs are short and alike. Other jobs tell them so little that luck
    decides whether they grow. The work is then drawn for their first slots, and its last job arrives at the end, so
    that growth gains nothing."""
    slots_of_a_worker = plan.slots or FIRST_SLOTS
    free_at = [0.0] * slots_of_a_worker * plan.workers + [ADDED_AT] * slots_of_a_worker * plan.added
    if plan.key:
        free_at = [0.0] * KEYED_SLOTS
    may_grow = plan.slots is None and plan.key in ("", "rate")
    must_grow = may_grow and not plan.key and plan.lengths in ("short", "even")
    most_slots = min(MOST_SLOTS, 2 * len(free_at)) if must_grow else len(free_at)
    slots = [(at, slot) for slot, at in enumerate(free_at)]
    burst_seconds = seconds / plan.bursts
    calls: list[Call] = []
    while True:
        start, slot = heapq.heappop(slots)
        if plan.key == "rate":
            start = max(start, len(calls) / RATE)
        if start > seconds - LAST_JOB_SECONDS:
            break
        length = min(LENGTHS[plan.lengths](rng), max(LAST_JOB_SECONDS, 0.6 * (seconds - start)))
        if plan.operation == "restart":
            length = min(length, RESTART_JOB_SECONDS)
        tenant = slot // KEYS.get(plan.key, {}).get("limit", 1)
        calls.append(Call(len(calls), round(length, 2), tenant, at=start // burst_seconds * burst_seconds))
        heapq.heappush(slots, (start + length, slot))
        if len(slots) < most_slots:
            heapq.heappush(slots, (start + length, len(slots)))
    if may_grow and not must_grow:
        calls.append(Call(len(calls), LAST_JOB_SECONDS, at=seconds - LAST_JOB_SECONDS))
    return calls
