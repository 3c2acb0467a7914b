"""Postroom's own headers, which carry an event's whole history.

A message without any of them, as another program publishes it, is a first attempt with payload version 1.
Durations are in seconds, and times in seconds since the epoch.
"""

from collections.abc import Mapping
from typing import Final
from zlib import crc32

from .message import Header, Headers

PREFIX: Final = "postroom-"

# The publisher sets these headers.
NAME: Final = "postroom-name"
"""The kind of event, which logs, lists and metrics show."""
KEY: Final = "postroom-key"
"""The ordering key. Events with the same key keep their order. It is absent if the queue has no ``order_by``."""
LIMIT_KEY: Final = "postroom-limit-key"
"""The key whose events count towards the same limits. If it is empty, all events of the queue count together."""
COST: Final = "postroom-cost"
"""The number that ``cost_rate`` counts for each start of the event."""
URGENT: Final = "postroom-urgent"
"""True if the event overtakes the waiting events that are not urgent."""
UNIQUE_BY: Final = "postroom-unique-by"
"""A label that deduplicates by the limit key. Only one of the waiting events with the same label and key runs."""
UNIQUE_KEY: Final = "postroom-unique-key"
"""A deduplication key that differs from the limit key. Only one of the waiting events with this key runs."""
TENANT: Final = "tenant"
"""The application's own header that names a tenant. Read it with ``tenants.tenant_of``."""
TENANT_SCHEMA: Final = "postroom-tenant-schema"
"""The schema of django-tenants in which the event was published. It is empty for the public one."""
TENANCY: Final = (TENANT, TENANT_SCHEMA)
"""The headers that make up a tenant."""
FAIR_KEY: Final = "postroom-fair-key"
"""The key whose events take turns with those of other keys."""
ORDER_BY: Final = "postroom-order-by"
"""The name of the fields or the function that ``KEY`` comes from."""
LIMIT_BY: Final = "postroom-limit-by"
"""The name of the fields or the function that ``LIMIT_KEY`` comes from."""
FAIR_BY: Final = "postroom-fair-by"
"""The name of the fields or the function that ``FAIR_KEY`` comes from."""
PRIORITY: Final = "postroom-priority"
"""The priority, from -2 to 2. The default is 1 for an urgent event, and otherwise 0."""
TIMEOUT: Final = "postroom-timeout"
"""The soft time limit, which overrides that of the queue."""
HARD_TIMEOUT: Final = "postroom-hard-timeout"
"""The run time after which the event's executor is killed."""
CALL: Final = "postroom-call"
"""True if ``enqueue`` has published the event, so that the payload has arguments by their names. Without
``VERSION`` it states version 1, so a plain call needs no second header."""
CALL_DETAILS: Final = "postroom-call-details"
"""JSON with the details of the call that the payload lacks."""
VERSION: Final = "postroom-version"
"""The version of the payload. The default is 1."""
LANGUAGE: Final = "postroom-language"
"""The language that was active in Django, if that is not the project's default."""
TIME_ZONE: Final = "postroom-time-zone"
"""Likewise the time zone: its name, or else its offset."""
CANCELS: Final = "postroom-cancels"
"""True for a cancellation. The handler does not run, now or later, for an event with this id."""
SUPERSEDES: Final = "postroom-supersedes"
"""True if the event takes the place of the unstarted events that were published earlier with its id."""

# These headers record what has happened to the event.
ATTEMPTS: Final = "postroom-attempts"
"""The number of failed attempts that count towards ``max_attempts``."""
RETRIES: Final = "postroom-retries"
"""How often the handler has raised a ``Retry`` that does not count as an attempt."""
PAUSED: Final = "postroom-paused"
"""How often in a row a pause has postponed the event, which is a step of a flow."""
UNCONFIRMED: Final = "postroom-unconfirmed"
"""How many of the ``ATTEMPTS`` may have had their effect."""
CRASHES: Final = "postroom-crashes"
"""The number of attempts that have ended their executor."""
TIMEOUT_KILLS: Final = "postroom-timeout-kills"
"""How many of the ``CRASHES`` were kills at the time limit, and not real crashes."""
FIRST_FAILED: Final = "postroom-first-failed"
"""The time of the first failure."""
RETRY_DUE: Final = "postroom-retry-due"
"""The time for which the latest retry under ``retry_for`` was planned. It says whether that retry is the last."""
GENERATION: Final = "postroom-generation"
"""How often the event was rescheduled. This distinguishes a retry from a redelivery."""
PUT_OFF: Final = "postroom-put-off"
"""How often the queue's limits have rescheduled the event before it could start."""
SUSPECT: Final = "postroom-suspect"
"""Makes the event run in isolation. A number means that it has started, and may have crashed."""
NEEDS_WORKER: Final = "postroom-needs-worker"
"""True if no other event may run in the suspect's consumer. A number means that it has started beside others."""
STARTED: Final = "postroom-started"
"""True if this copy of the event was about to start. A copy that replaces it lacks the header."""
NOT_BEFORE: Final = "postroom-not-before"
"""The due time of an event that waits for it in its line."""
NEWER_SINCE: Final = "postroom-newer-since"
"""The time since which the event has waited for newer code."""
LAST_ERROR: Final = "postroom-last-error"
"""One line with the type and the message of the latest failure."""
LAST_CRASH: Final = "postroom-last-crash"
"""The number of the latest attempt that killed the executor."""
LAST_TIMEOUT: Final = "postroom-last-timeout"
"""The number of the latest attempt that was killed at its time limit."""
EXHAUSTED: Final = "postroom-exhausted"
"""The option, such as ``max_crashes``, that the latest crash has used up."""
FAILED_STEP: Final = "postroom-failed-step"
"""The name of the flow's step in which the latest failure happened."""
TRACEBACK: Final = "postroom-traceback"
"""The traceback of the latest failure."""

# These headers link the event to other work.
PARENT: Final = "postroom-parent"
"""The queue and the id, with a space between them, of the event whose handler has published this one."""
FIRST_ID: Final = "postroom-first-id"
"""The id that a call had before it was forwarded into or out of a shared queue. Its job still sees this one."""
SCHEDULE: Final = "postroom-schedule"
"""The schedule whose next run waits for this event. See ``schedule_header``."""
STEP: Final = "postroom-step"
"""The flow's step that gets the handler's result. See ``StepKey``."""
STEP_OPTIONS: Final = "postroom-step-options"
"""JSON with the options with which a flow calls this job as a step."""
PAUSED_WITH: Final = "postroom-paused-with"
"""JSON with the further queues and keys whose pause keeps this step from starting."""
RUNNER: Final = "postroom-runner"
"""The token of an event that Postroom has published to resume a flow."""
COPY: Final = "postroom-copy"
"""Tells apart the copies of a flow's start that Postroom has published, after the start had to wait for its id."""
TYPED_FLOW: Final = "postroom-typed-flow"
"""True if the flow has begun under release 0.12 or later, so that its notifications keep their types."""
SENTRY_TRACE: Final = "postroom-sentry-trace"
"""The publisher's trace in Sentry, as in the HTTP header ``sentry-trace``."""
SENTRY_BAGGAGE: Final = "postroom-sentry-baggage"
"""What Sentry samples that trace by, as in the HTTP header ``baggage``."""

# These headers are for requests, replies and expiry.
REPLY_TO: Final = "postroom-reply-to"
"""The address for the reply. It makes the event a request."""
CORRELATION: Final = "postroom-correlation-id"
"""The id that the reply carries, if that is not the event's id."""
DEADLINE: Final = "postroom-deadline"
"""The time at which the event expires."""
LIFETIME: Final = "postroom-lifetime"
"""How long after its publish a schedule's event expires."""
ERROR: Final = "postroom-error"
"""The exception's name, on a reply that carries an error."""

# These headers describe how the event has ended.
BURYING: Final = "postroom-burying"
"""True if the burial was postponed. The event has a dead letter's headers already, and does not run again."""
UNRECORDED: Final = "postroom-unrecorded"
"""How the event has ended, while its extension has yet to record that."""
DIED: Final = "postroom-died"
"""The time at which a dead letter was buried."""
REASON: Final = "postroom-reason"
"""A sentence that says why a dead letter was buried."""
HOST: Final = "postroom-host"
"""The host on which a dead letter was buried."""

LOCALE: Final = (LANGUAGE, TIME_ZONE)
_BURIAL_HEADERS: Final = (BURYING, UNRECORDED, DIED, REASON, HOST)
_REQUEST_HEADERS: Final = (REPLY_TO, CORRELATION, DEADLINE, LIFETIME)
_FAILURE_HEADERS: Final = (
    ATTEMPTS,
    RETRIES,
    PAUSED,
    UNCONFIRMED,
    CRASHES,
    TIMEOUT_KILLS,
    FIRST_FAILED,
    RETRY_DUE,
    SUSPECT,
    NEEDS_WORKER,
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
_MAX_PARENT_LENGTH: Final = 400
_MAX_EXACT_FLOAT: Final = 2**53
_ROOM_FOR_CUT_MARK: Final = 20

TEXTS: Final = (TRACEBACK, REASON, LAST_ERROR)
"""The headers with text for people. They may be truncated to make the headers fit."""


def are_usual(headers: Mapping[str, Header]) -> bool:
    """Returns whether an event has no headers, or only ``CALL``. Most events are like this, and skip many checks."""
    return not headers or (len(headers) == 1 and CALL in headers)


def without_middle(text: str, limit: int) -> str:
    """Truncates a text to at most ``limit`` characters by removing its middle."""
    if len(text) <= limit:
        return text
    half = (limit - _ROOM_FOR_CUT_MARK) // 2
    return f"{text[:half]}\n[… cut …]\n{text[-half:]}"


def number(headers: Mapping[str, Header], name: str, default: int = 0) -> int:
    """Returns a header as an integer of at least 0, or ``default``. Other programs may write anything, so a value of
    the wrong type is treated as absent."""
    value = moment(headers, name)
    if value is None:
        return default
    return max(0, int(value))


def moment(headers: Mapping[str, Header], name: str) -> float | None:
    """Returns a numeric header, usually a time, as a float. Returns None if it is missing, no number or too large."""
    value = headers.get(name)
    if value is None or isinstance(value, bool) or not isinstance(value, (int, float)):
        return None
    if abs(value) < _MAX_EXACT_FLOAT:
        return float(value)
    return None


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
    match text(headers, STEP).split(" ", 3):
        case [_, _, checkpoint, *_]:
            return checkpoint[:MAX_NAME_LENGTH]
    return ""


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
    queue, _, event_id = text(headers, PARENT)[:_MAX_PARENT_LENGTH].partition(" ")
    return queue, event_id


def time_limits(headers: Mapping[str, Header], queue_timeout: float | None) -> tuple[float | None, float | None]:
    """Returns the event's soft time limit, by default ``queue_timeout``, and the seconds from there to its hard
    limit, or None if it has no hard limit of its own."""
    soft_limit = max(0.0, moment(headers, TIMEOUT) or 0.0)
    hard_limit = max(0.0, moment(headers, HARD_TIMEOUT) or 0.0)
    if not hard_limit:
        return soft_limit or queue_timeout, None
    if not soft_limit or soft_limit > hard_limit:
        soft_limit = hard_limit
    return soft_limit, hard_limit - soft_limit


def has_expired(headers: Mapping[str, Header], now: float) -> bool:
    """Returns whether the event has a deadline that has passed."""
    deadline = moment(headers, DEADLINE)
    return deadline is not None and deadline <= now


def awaits_result(headers: Mapping[str, Header]) -> bool:
    """Returns whether the handler's result is awaited, because the event is a request or a step of a flow."""
    return REPLY_TO in headers or STEP in headers


def supersedes(headers: Mapping[str, Header]) -> bool:
    """Returns whether publishing the event deletes others with its id. Requeuing its dead letter does not."""
    return SUPERSEDES in headers and GENERATION not in headers


def is_continuation(headers: Mapping[str, Header]) -> bool:
    """Returns whether the event continues the work of an earlier event, whose id it has."""
    return RUNNER in headers


def is_first_start(headers: Mapping[str, Header]) -> bool:
    """Returns whether the time since the publish was a wait for a worker, with no backoff and no sleep in it. That is
    so unless the event continues a flow, or something other than its queue's limits has rescheduled it."""
    return number(headers, GENERATION) == number(headers, PUT_OFF) and not is_continuation(headers)


def continuation_token(headers: Mapping[str, Header]) -> str:
    """Returns what distinguishes a continuation from the other events with its id, or an empty string."""
    return text(headers, RUNNER)


def tenant_key(headers: Mapping[str, Header]) -> str:
    """Returns the key to which the event's failures are charged, or an empty string. Of several keys, it is the one
    that most likely stands for a tenant."""
    value = headers.get(FAIR_KEY) or headers.get(LIMIT_KEY) or headers.get(KEY)
    return value if isinstance(value, str) else ""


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
        return 1 if urgent(headers) else 0
    value = int(moment(headers, PRIORITY) or 0)
    return max(-MAX_PRIORITY, min(MAX_PRIORITY, value))


def shard(headers: Mapping[str, Header], shards: int) -> int | None:
    """Returns the number of the shard for the event's key, or None if it has no key."""
    shard_key = key(headers)
    if shard_key is None:
        shard_key = key(headers, LIMIT_KEY)
    if shard_key is None:
        return None
    return crc32(shard_key.encode("utf-8", "surrogatepass")) % shards


def rescheduled(headers: Mapping[str, Header], **changes: Header) -> Headers:
    """Returns the headers for a copy that replaces the event, with the next generation and with ``changes``. These
    are named like the constants above, as in ``attempts=2, last_error="…"``."""
    new_headers = dict(headers)
    new_headers.pop(STARTED, None)
    new_headers[GENERATION] = number(headers, GENERATION) + 1
    for name, value in changes.items():
        new_headers[PREFIX + name.replace("_", "-")] = value
    return new_headers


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


def count_unconfirmed(headers: Headers) -> int:
    """Returns how many attempts have ended with ``UnconfirmedRetry``."""
    return number(headers, UNCONFIRMED)


def needs_worker(headers: Headers) -> bool:
    """Returns whether a consumer has died while the event ran as a suspect, so that it must have one to itself."""
    return headers.get(NEEDS_WORKER) is True


def is_suspect(headers: Headers) -> bool:
    """Returns whether the event is suspected of killing executors: it has killed one, or its consumer died after
    its start was noted. If it starts alone and is redelivered again, that counts as a crash."""
    return SUSPECT in headers or (CRASHES in headers and number(headers, CRASHES) > 0)
