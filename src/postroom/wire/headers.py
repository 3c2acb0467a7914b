"""The headers of Postroom's own. All that is known of an event's past is written here and travels with it.

A message without any of them, as a foreign program publishes it, is a first attempt of version 1.
"""

from collections.abc import Mapping
from typing import Final
from zlib import crc32

from .message import Header, Headers

PREFIX: Final = "postroom-"

KEY: Final = "postroom-key"  # events of one key keep their order; absent where the queue has no order_by
LIMIT_KEY: Final = "postroom-limit-key"  # events of one such key are counted together; empty: all of the queue
URGENT: Final = "postroom-urgent"  # True: it overtakes the events that wait and are not urgent
UNIQUE_BY: Final = "postroom-unique-by"  # of the events with the same limit key and this value that wait, one runs
VERSION: Final = "postroom-version"  # of the payload; absent means 1
ATTEMPTS: Final = "postroom-attempts"  # how many attempts have failed, crashes included
CRASHES: Final = "postroom-crashes"  # how many of these attempts killed the executor
FIRST_FAILED: Final = "postroom-first-failed"  # seconds since the epoch
GENERATION: Final = "postroom-generation"  # how often it was rescheduled: tells a retry from a redelivery
PUT_OFF: Final = "postroom-put-off"  # how often its queue's limits have rescheduled it before it could start
SUSPECT: Final = "postroom-suspect"  # it runs alone. A number: it has begun to, and that return is a crash
HELD: Final = "postroom-held"  # seconds since the epoch: since when it is retried in place, its followers waiting
NEWER_SINCE: Final = "postroom-newer-since"  # seconds since the epoch: since when it waits for newer code
LAST_ERROR: Final = "postroom-last-error"  # one line: type and message of the latest failure
CANCELS: Final = "postroom-cancels"  # True: its worker does not run, now or later, for an event with this id

STEP: Final = "postroom-step"  # of a flow: what its worker returns is this step's result
RUNNER: Final = "postroom-runner"  # of a flow that has waited: tells the event that runs it on from all others

REPLY_TO: Final = "postroom-reply-to"  # where its worker's answer is awaited: it is a request
CORRELATION: Final = "postroom-correlation-id"  # what the answer is to name, if not the event's id
DEADLINE: Final = "postroom-deadline"  # seconds since the epoch: afterwards the event is not worth doing
ERROR: Final = "postroom-error"  # on a reply that is one: the exception's name

TRACEBACK: Final = "postroom-traceback"  # of the latest failure

DIED: Final = "postroom-died"  # seconds since the epoch; on dead letters only, as are the rest
REASON: Final = "postroom-reason"  # a sentence: why it was buried
HOST: Final = "postroom-host"  # where it was buried

_OF_A_DEATH: Final = (DIED, REASON, HOST)
_OF_A_REQUEST: Final = (REPLY_TO, CORRELATION, DEADLINE)
_OF_THE_PAST: Final = (ATTEMPTS, CRASHES, FIRST_FAILED, SUSPECT, HELD, NEWER_SINCE, LAST_ERROR, TRACEBACK)
OURS: Final = frozenset(
    value for value in list(globals().values()) if isinstance(value, str) and value.startswith(PREFIX)
)

TEXTS: Final = (TRACEBACK, REASON, LAST_ERROR)
"""For people. They may be cut if the headers have to be shorter."""


def without_middle(text: str, most: int) -> str:
    """At most ``most`` characters of a text for people: its beginning and its end."""
    if len(text) <= most:
        return text
    half = most // 2 - 10
    return f"{text[:half]}\n[… cut …]\n{text[-half:]}"


def number(headers: Mapping[str, Header], name: str, default: int = 0) -> int:
    """The header as a whole number of at least 0; ``default`` where it is absent or no number.

    A foreign program may write anything here, so a wrong type is treated as absent, never as an error.
    """
    value = headers.get(name)
    if isinstance(value, bool) or not isinstance(value, int | float):
        return default
    return max(0, int(value)) if abs(value) < 2**53 else default


def moment(headers: Mapping[str, Header], name: str) -> float | None:
    """The header as seconds since the epoch, or None."""
    value = headers.get(name)
    if isinstance(value, bool) or not isinstance(value, int | float):
        return None
    return float(value) if abs(value) < 2**53 else None


def text(headers: Mapping[str, Header], name: str) -> str:
    """The header as text; empty where it is absent."""
    value = headers.get(name)
    return value if isinstance(value, str) else ""


def awaits_result(headers: Mapping[str, Header]) -> bool:
    """Returns whether somebody waits for what the event's worker returns: it is a request, or a step of a flow."""
    return REPLY_TO in headers or STEP in headers


def key(headers: Mapping[str, Header], name: str = KEY) -> str | None:
    """The key whose events keep their order; with the name ``LIMIT_KEY`` the one whose events are counted together.
    None where there is none."""
    value = headers.get(name)
    return value if isinstance(value, str) else None


def urgent(headers: Mapping[str, Header]) -> bool:
    """Whether the event overtakes others. One with a key keeps its place in the order of that."""
    return headers.get(URGENT) is True and KEY not in headers


def shard(headers: Mapping[str, Header], shards: int) -> int | None:
    """In which of so many shards an event with a key waits: all events of a key in the same one. None where there is
    no key."""
    its = key(headers)
    if its is None:
        its = key(headers, LIMIT_KEY)
    return None if its is None else crc32(its.encode("utf-8", "surrogatepass")) % shards


def rescheduled(headers: Mapping[str, Header], **changes: Header) -> Headers:
    """Headers for the copy of an event that replaces it: one generation on, with ``changes`` applied.

    ``changes`` are named by the constants above without their prefix: ``attempts=2, last_error="…"``.
    """
    fresh = dict(headers)
    fresh[GENERATION] = number(headers, GENERATION) + 1
    for name, value in changes.items():
        fresh[PREFIX + name.replace("_", "-")] = value
    return fresh


def was_rescheduled(headers: Mapping[str, Header]) -> bool:
    """Whether a delayed event has failed, or was postponed by its queue's limits. Otherwise it was published with a
    delay."""
    return number(headers, ATTEMPTS) > 0 or number(headers, PUT_OFF) > 0


def unasked(headers: Mapping[str, Header]) -> Headers:
    """Headers for a dead letter, which can be requeued: without a deadline, and without the address for a reply."""
    return {name: value for name, value in headers.items() if name not in _OF_A_REQUEST}


def without_past(headers: Mapping[str, Header]) -> Headers:
    """Headers without what has failed."""
    return {name: value for name, value in headers.items() if name not in _OF_THE_PAST}


def revived(headers: Mapping[str, Header]) -> Headers:
    """Headers for a dead letter that goes back to its queue: its past is forgotten, the user's headers stay."""
    gone = {*_OF_A_DEATH, *_OF_THE_PAST}
    kept = {name: value for name, value in headers.items() if name not in gone}
    return rescheduled(kept)


def marked(headers: Headers) -> bool:
    """The event is suspected of killing executors: it came back twice without an outcome, or has killed one. If it
    starts and comes back again without an outcome, that is counted. Older versions count every return, so a consumer
    that only held it returns it as a new copy."""
    return bool(headers) and (SUSPECT in headers or number(headers, CRASHES) > 0)
