"""Says what RabbitMQ's policies and the limits of a virtual host do to Postroom. Only the management API shows them.

The doctor names every policy that can do harm. Users of a hosted RabbitMQ cannot remove some of them, so the list of
problems leaves out those that endanger no event at present, such as a length limit that is far away.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final

from msgspec import Struct

from postroom.base.finding import Finding
from postroom.base.policy.checks import CheckState, Level
from postroom.base.problem import Problem

from . import adoption, delays, topology
from .ack_timeout import DEFAULT_TIMEOUT

if TYPE_CHECKING:
    from .management import Management

NEARLY_FULL: Final = 0.8
"""The share of a limit from which it is in the list of problems."""

REMEDY: Final = (
    "exclude Postroom's queues from the policy's pattern, or override the policy: postroom help harmful-policy"
)

LIMITS: Final = {
    "max-queues": "no further worker can start, and no new queue or longer delay can be used",
    "max-connections": "no further process can enqueue or run jobs, and retries wait",
}

_COLUMNS: Final = (
    "name,type,arguments,effective_policy_definition,"
    "messages,messages_unacknowledged,message_bytes,message_bytes_unacknowledged"
)

Row = Mapping[str, Any]
"""What the management API says about a queue."""


class Rule(Struct, frozen=True):
    """What one key of a policy does to one kind of queue. Both functions get the key's value and the queue.

    ``applies``: the doctor warns. ``is_problem``: ``check`` reports it too."""

    effect: str
    is_problem: Callable[[Any, Row], bool] = lambda value, row: True
    applies: Callable[[Any, Row], bool] = lambda value, row: value != "disabled"


def _never(value: Any, row: Row) -> bool:
    return False


def _is_limited(value: Any, row: Row) -> bool:
    """Returns whether a delivery limit is in effect. A negative value means that there is none."""
    return bool(value >= 0)


def _is_nearly_full(column: str) -> Callable[[Any, Row], bool]:
    """Returns a check whether the ready messages or bytes in the API's ``column`` are close to the limit."""
    return lambda limit, row: (
        (row.get(column) or 0) - (row.get(f"{column}_unacknowledged") or 0) >= NEARLY_FULL * limit
    )


def _length_rules(effect: str) -> dict[str, Rule]:
    return {
        "max-length": Rule(effect, _is_nearly_full("messages")),
        "max-length-bytes": Rule(effect, _is_nearly_full("message_bytes")),
    }


_EXPIRES: Final = {"expires": Rule("RabbitMQ deletes the queue and its jobs if it has no worker for that long")}
_DROP_HEAD: Final = {
    "overflow": Rule(
        "RabbitMQ then dead-letters without confirms, so a failing node can lose the jobs that it is moving",
        applies=lambda value, row: value == "drop-head",
    )
}
_CONSUMED: Final = {
    "delayed-retry-type": Rule("Jobs that a worker returns run after later jobs, so order_by does not hold"),
    "consumer-timeout": Rule(
        "RabbitMQ redelivers a job that runs for longer than that many milliseconds",
        is_problem=_never,
        applies=lambda value, row: value < 1000 * DEFAULT_TIMEOUT,
    ),
}
_WITHOUT_DEAD_LETTERS: Final = {
    **_EXPIRES,
    **_length_rules("When the queue is full, RabbitMQ deletes its oldest jobs, unless overflow is reject-publish"),
    "message-ttl": Rule("RabbitMQ deletes jobs that have waited for longer"),
}

RULES: Final[dict[str, dict[str, Rule]]] = {
    "queues": {
        **_EXPIRES,
        **_DROP_HEAD,
        **_CONSUMED,
        **_length_rules(
            "A full queue refuses new jobs, and its due jobs hold up the delays and retries of all queues"
        ),
        "message-ttl": Rule("Jobs that have waited for longer become dead letters"),
        "delivery-limit": Rule(
            "A job that is returned more often, for example by restarts, becomes a dead letter",
            is_problem=_never,
            applies=_is_limited,
        ),
    },
    "adopted queues": {
        **_WITHOUT_DEAD_LETTERS,
        **_CONSUMED,
        "delivery-limit": Rule(
            "RabbitMQ deletes a job that is returned more often, for example by restarts",
            is_problem=lambda value, row: value <= adoption.MAX_RETURNS,
            applies=lambda value, row: _is_limited(value, row) and row.get("type") == "quorum",
        ),
    },
    "dead letters": {
        **_WITHOUT_DEAD_LETTERS,
        "delivery-limit": Rule(
            "RabbitMQ deletes jobs that other programs read and return more often",
            is_problem=_never,
            applies=_is_limited,
        ),
    },
    "delay queues": {
        **_EXPIRES,
        **_DROP_HEAD,
        **_length_rules("A full delay queue refuses delayed jobs, and retries become dead letters"),
        "message-ttl": Rule(
            "Longer delays end early, so workers must delay those jobs again",
            is_problem=_never,
            applies=lambda value, row: value < row["arguments"].get("x-message-ttl", 0),
        ),
        "dead-letter-routing-key": Rule("Delayed jobs and retries no longer reach their queues"),
    },
}
"""The rules for each kind of queue, by the policy's key."""


class HarmfulPolicy(Struct, frozen=True):
    """A policy's key that is harmful to some RabbitMQ queues of one kind. ``values`` has its value for each."""

    kind: str
    key: str
    values: dict[str, Any]

    def describe(self) -> tuple[str, str]:
        """Returns a subject that names the first affected queue, and a text with the key, its value and its
        effect."""
        (name, value), *others = self.values.items()
        more = f" and {len(others)} more" if others else ""
        return f"queue {name}{more}", f"A policy sets {self.key} = {value}. {RULES[self.kind][self.key].effect}."


def findings(api: Management) -> Iterator[Finding]:
    """Yields the doctor's warnings about all policies and limits that can do harm. Raises BrokerError."""
    for harm in _find_harmful_policies(api, lambda rule, value, row: rule.applies(value, row)):
        yield Finding.warning(*harm.describe(), REMEDY)
    for key, (used, limit) in api.limits().items():
        yield Finding.warning("virtual host", _limit_text(key, used, limit), "postroom help harmful-policy")


def hazards(api: Management) -> list[Problem]:
    """Returns the policies and limits that endanger events now. Raises BrokerError."""
    problems = []
    for harm in _find_harmful_policies(
        api, lambda rule, value, row: rule.applies(value, row) and rule.is_problem(value, row)
    ):
        subject, description = harm.describe()
        state = "is full or nearly full" if harm.key.startswith("max-length") else "has a harmful policy"
        problems.append(hazard(f"{harm.key} on {harm.kind}", f"The {subject} {state}. {description}"))
    for key, (used, limit) in api.limits().items():
        if used >= NEARLY_FULL * limit:
            problems.append(hazard(key, _limit_text(key, used, limit)))
    return problems


def hazard(subject: str, what: str) -> Problem:
    return Problem(Level.WARNING, CheckState.HARMFUL_POLICY, subject, what, "postroom help harmful-policy")


def _limit_text(key: str, used: int, limit: int) -> str:
    return f"The virtual host's limit {key} is {limit:,}, and {used:,} are in use. At the limit, {LIMITS[key]}."


def _find_harmful_policies(api: Management, select: Callable[[Rule, Any, Row], bool]) -> Iterator[HarmfulPolicy]:
    rows = api.rows("queues", _COLUMNS)
    harms: dict[tuple[str, str], dict[str, Any]] = {}
    for name, kind in _classify_queues(api.queues(), rows):
        for key, value in sorted(dict(rows[name].get("effective_policy_definition") or {}).items()):
            if key in RULES[kind] and select(RULES[kind][key], value, rows[name]):
                harms.setdefault((kind, key), {})[name] = value
    return (HarmfulPolicy(kind, key, values) for (kind, key), values in harms.items())


def _classify_queues(queues: list[str], rows: Mapping[str, Row]) -> Iterator[tuple[str, str]]:
    """Yields the existing RabbitMQ queues that hold events, each with its key in ``RULES``."""
    for queue in queues:
        for name in topology.parts(queue):
            if name in rows:
                is_own = "x-dead-letter-exchange" in (rows[name].get("arguments") or {})
                yield name, "queues" if is_own else "adopted queues"
    yield from ((name, "dead letters") for name in (*map(topology.dead, queues), delays.UNROUTABLE) if name in rows)
    yield from ((name, "delay queues") for name in map(delays.rung, range(delays.RUNGS)) if name in rows)
