"""Postroom's own headers, which carry an event's whole history.

A message without any of them, as another program publishes it, is a first attempt with payload version 1.
"""

from collections.abc import Mapping
from typing import Final
from zlib import crc32

from .message import Header, Headers

PREFIX: Final = "postroom-"

NAME: Final = "postroom-name"  # the kind of event, for people: logs, lists and metrics show it
KEY: Final = "postroom-key"  # events of one key keep their order; absent where the queue has no order_by
LIMIT_KEY: Final = "postroom-limit-key"  # events of one such key are counted together; empty: all of the queue
URGENT: Final = "postroom-urgent"  # True: it overtakes the events that wait and are not urgent
UNIQUE_BY: Final = "postroom-unique-by"  # of the events with the same limit key and this value that wait, one runs
UNIQUE_KEY: Final = "postroom-unique-key"  # of the waiting events with this key, one runs; the limit key is another
FAIR_KEY: Final = "postroom-fair-key"  # the events of each such key take turns with those of the others
ORDER_BY: Final = "postroom-order-by"  # the name of the fields or the function that KEY comes from
LIMIT_BY: Final = "postroom-limit-by"  # the same for LIMIT_KEY
FAIR_BY: Final = "postroom-fair-by"  # the same for FAIR_KEY
PRIORITY: Final = "postroom-priority"  # -2 to 2; absent means 1 for an urgent event, and otherwise 0
TIMEOUT: Final = "postroom-timeout"  # seconds: the soft time limit, in the place of its queue's
HARD_TIMEOUT: Final = "postroom-hard-timeout"  # seconds of run time after which its executor is killed
CALL: Final = "postroom-call"  # True: ``enqueue`` has published it, and the payload has arguments by their names
CALL_DETAILS: Final = "postroom-call-details"  # JSON: what the payload does not say about the call
VERSION: Final = "postroom-version"  # of the payload; absent means 1
ATTEMPTS: Final = "postroom-attempts"  # how many failed attempts count towards max_attempts
RETRIES: Final = "postroom-retries"  # how often its handler has raised a Retry that counts as no attempt
CRASHES: Final = "postroom-crashes"  # how many of its attempts have ended their executor
TIMEOUT_KILLS: Final = "postroom-timeout-kills"  # how many of those were kills at the time limit, and so no crashes
FIRST_FAILED: Final = "postroom-first-failed"  # seconds since the epoch
GENERATION: Final = "postroom-generation"  # how often it was rescheduled: distinguishes retry and redelivery
PUT_OFF: Final = "postroom-put-off"  # how often its queue's limits have rescheduled it before it could start
SUSPECT: Final = "postroom-suspect"  # it runs in isolation. A number: it has started, and may have crashed
STARTED: Final = "postroom-started"  # True: this copy was about to start. A copy that replaces it lacks this
HELD: Final = "postroom-held"  # seconds since the epoch: when its retries in place began
NOT_BEFORE: Final = "postroom-not-before"  # seconds since the epoch: when it is due, if it waits for that in its line
NEWER_SINCE: Final = "postroom-newer-since"  # seconds since the epoch: since when it waits for newer code
LAST_ERROR: Final = "postroom-last-error"  # one line: type and message of the latest failure
LAST_CRASH: Final = "postroom-last-crash"  # the number of the latest attempt that killed the executor
LAST_TIMEOUT: Final = "postroom-last-timeout"  # the number of the latest attempt that was killed at its time limit
EXHAUSTED: Final = "postroom-exhausted"  # the option, such as max_crashes, that its latest crash has used up
FAILED_STEP: Final = "postroom-failed-step"  # the name of the flow's step in which the latest failure happened
CANCELS: Final = "postroom-cancels"  # True: its handler does not run, now or later, for an event with this id

PARENT: Final = "postroom-parent"  # the queue, a space, and the id of the event whose handler has published this one
SCHEDULE: Final = "postroom-schedule"  # the schedule whose next run waits for this event: see ``schedule_header``
STEP: Final = "postroom-step"  # the flow's step that gets the handler's result
STEP_OPTIONS: Final = "postroom-step-options"  # a flow calls the job as a step, with these options as JSON
RUNNER: Final = "postroom-runner"  # the token of an event that Postroom has published to resume a flow

REPLY_TO: Final = "postroom-reply-to"  # the address for the reply: the event is a request
CORRELATION: Final = "postroom-correlation-id"  # the id that the reply carries, if not the event's
DEADLINE: Final = "postroom-deadline"  # seconds since the epoch: when the event expires
LIFETIME: Final = "postroom-lifetime"  # seconds after its publish at which a schedule's event expires
ERROR: Final = "postroom-error"  # on a reply that carries an error: the exception's name

TRACEBACK: Final = "postroom-traceback"  # of the latest failure

BURYING: Final = "postroom-burying"  # True: its burial was postponed. It has the rest already, and does not run again
UNRECORDED: Final = "postroom-unrecorded"  # how it has ended, while its extension has yet to record that
DIED: Final = "postroom-died"  # seconds since the epoch; on dead letters only, as are the rest
REASON: Final = "postroom-reason"  # a sentence: why it was buried
HOST: Final = "postroom-host"  # where it was buried

_BURIAL_HEADERS: Final = (BURYING, UNRECORDED, DIED, REASON, HOST)
_REQUEST_HEADERS: Final = (REPLY_TO, CORRELATION, DEADLINE, LIFETIME)
_FAILURE_HEADERS: Final = (
    ATTEMPTS,
    RETRIES,
    CRASHES,
    TIMEOUT_KILLS,
    FIRST_FAILED,
    SUSPECT,
    HELD,
    NOT_BEFORE,
    NEWER_SINCE,
    LAST_ERROR,
    LAST_CRASH,
    LAST_TIMEOUT,
    EXHAUSTED,
    FAILED_STEP,
    TRACEBACK,
)
ALL_NAMES: Final = frozenset(
    value for value in list(globals().values()) if isinstance(value, str) and value.startswith(PREFIX)
)

MAX_NAME_LENGTH: Final = 200
MAX_PRIORITY: Final = 2

TEXTS: Final = (TRACEBACK, REASON, LAST_ERROR)
"""The headers with text for people. They may be truncated to make the headers fit."""


def are_usual(headers: Mapping[str, Header]) -> bool:
    """Returns whether an event has no header but that of ``enqueue``. Most have none other, and skip many checks."""
    return not headers or (len(headers) == 1 and CALL in headers)


def without_middle(text: str, limit: int) -> str:
    """Truncates a text to at most ``limit`` characters by removing its middle."""
    if len(text) <= limit:
        return text
    half = limit // 2 - 10
    return f"{text[:half]}\n[… cut …]\n{text[-half:]}"


def number(headers: Mapping[str, Header], name: str, default: int = 0) -> int:
    """Returns a header as an integer of at least 0, or ``default``. Other programs may write anything, so a value of
    the wrong type is treated as absent."""
    value = moment(headers, name)
    return default if value is None else max(0, int(value))


def moment(headers: Mapping[str, Header], name: str) -> float | None:
    """Returns a numeric header, usually a time, as a float. Returns None if it is missing, no number or too large."""
    value = headers.get(name)
    if isinstance(value, bool) or not isinstance(value, int | float):
        return None
    return float(value) if abs(value) < 2**53 else None


def text(headers: Mapping[str, Header], name: str) -> str:
    """Returns a header as text, or an empty string."""
    value = headers.get(name)
    return value if isinstance(value, str) else ""


def name_of(headers: Mapping[str, Header]) -> str:
    """Returns the event's name, or an empty string."""
    return text(headers, NAME)[:MAX_NAME_LENGTH]


def step_of(headers: Mapping[str, Header]) -> str:
    """Returns the name of the step in which the event has last failed, or an empty string."""
    return text(headers, FAILED_STEP)[:MAX_NAME_LENGTH]


def checkpoint_of(headers: Mapping[str, Header]) -> str:
    """Returns the name of the checkpoint that gets the event's result, which is the third word of ``STEP``."""
    return "".join(text(headers, STEP).split(" ", 3)[2:3])[:MAX_NAME_LENGTH]


def has_just_crashed(headers: Mapping[str, Header]) -> bool:
    """Returns whether the event's latest failed attempt has killed its executor. Release 0.3 and earlier do not
    set ``LAST_CRASH``, so their crash is recognised only if all attempts have crashed."""
    return 0 < number(headers, ATTEMPTS) <= max(number(headers, LAST_CRASH), number(headers, CRASHES))


def has_just_timed_out(headers: Mapping[str, Header]) -> bool:
    """Returns whether the event's latest failed attempt was killed at its time limit."""
    return 0 < number(headers, ATTEMPTS) == number(headers, LAST_TIMEOUT)


def parent_of(headers: Mapping[str, Header]) -> tuple[str, str]:
    """Returns the queue and the id of the event whose handler has published this one, or empty strings. The id is
    also empty if that handler had a batch."""
    queue, _, event_id = text(headers, PARENT)[:400].partition(" ")
    return queue, event_id


def time_limits(headers: Mapping[str, Header], usual: float | None) -> tuple[float | None, float | None]:
    """Returns the event's soft time limit, by default ``usual``, and the seconds from there to its hard limit, or
    None if it has no hard limit of its own."""
    soft, hard = (max(0.0, moment(headers, name) or 0.0) for name in (TIMEOUT, HARD_TIMEOUT))
    if not hard:
        return soft or usual, None
    soft = min(soft or hard, hard)
    return soft, hard - soft


def has_expired(headers: Mapping[str, Header], now: float) -> bool:
    """Returns whether the event has a deadline that has passed."""
    deadline = moment(headers, DEADLINE)
    return deadline is not None and deadline <= now


def awaits_result(headers: Mapping[str, Header]) -> bool:
    """Returns whether the handler's result is awaited, because the event is a request or a step of a flow."""
    return REPLY_TO in headers or STEP in headers


def is_continuation(headers: Mapping[str, Header]) -> bool:
    """Returns whether the event continues the work of an earlier event, whose id it has."""
    return RUNNER in headers


def continuation_token(headers: Mapping[str, Header]) -> str:
    """Returns what distinguishes a continuation from the other events with its id, or an empty string."""
    return text(headers, RUNNER)


def key(headers: Mapping[str, Header], name: str = KEY) -> str | None:
    """Returns the event's ordering key, or its key for limits if ``name`` is ``LIMIT_KEY``. None if it has none."""
    value = headers.get(name)
    return value if isinstance(value, str) else None


def urgent(headers: Mapping[str, Header]) -> bool:
    """Returns whether the event overtakes others. An event with an ordering key never does."""
    return headers.get(URGENT) is True and KEY not in headers


def priority(headers: Mapping[str, Header]) -> int:
    """Returns the event's priority. That of an event with an ordering key is always 0."""
    if PRIORITY not in headers or KEY in headers:
        return int(urgent(headers))
    return max(-MAX_PRIORITY, min(MAX_PRIORITY, int(moment(headers, PRIORITY) or 0)))


def shard(headers: Mapping[str, Header], shards: int) -> int | None:
    """Returns the number of the shard for the event's key, or None if it has no key."""
    its = key(headers)
    if its is None:
        its = key(headers, LIMIT_KEY)
    return None if its is None else crc32(its.encode("utf-8", "surrogatepass")) % shards


def rescheduled(headers: Mapping[str, Header], **changes: Header) -> Headers:
    """Returns the headers for a copy that replaces the event, with the next generation and with ``changes``. These
    are named like the constants above, as in ``attempts=2, last_error="…"``."""
    fresh = dict(headers)
    fresh.pop(STARTED, None)
    fresh[GENERATION] = number(headers, GENERATION) + 1
    for name, value in changes.items():
        fresh[PREFIX + name.replace("_", "-")] = value
    return fresh


def was_rescheduled(headers: Mapping[str, Header]) -> bool:
    """Returns whether a delayed event has failed, was postponed by its queue's limits, or waits for newer code.
    Otherwise it was published with a delay."""
    return number(headers, ATTEMPTS) > 0 or number(headers, PUT_OFF) > 0 or NEWER_SINCE in headers


def without_request(headers: Mapping[str, Header]) -> Headers:
    """Returns the headers without a deadline and a reply address, so that a dead letter can be requeued."""
    return {name: value for name, value in headers.items() if name not in _REQUEST_HEADERS}


def without_past(headers: Mapping[str, Header]) -> Headers:
    """Returns the headers without the history of failed attempts."""
    return {name: value for name, value in headers.items() if name not in _FAILURE_HEADERS}


def for_requeue(headers: Mapping[str, Header]) -> Headers:
    """Returns the headers for a requeued dead letter: the history of its failures and its burial is removed."""
    return rescheduled({name: value for name, value in without_past(headers).items() if name not in _BURIAL_HEADERS})


def is_suspect(headers: Headers) -> bool:
    """Returns whether the event is suspected of killing executors: it was redelivered twice without an outcome, or
    has killed one. If it starts and is redelivered again, that counts as a crash. Release 0.2 and earlier
    count every redelivery, so a consumer that has only prefetched it returns it as a new copy."""
    return SUSPECT in headers or (CRASHES in headers and number(headers, CRASHES) > 0)
