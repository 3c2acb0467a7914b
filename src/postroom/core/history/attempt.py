"""What the history records of an attempt, and the gaps in which it has recorded nothing."""

from collections.abc import Iterator, Sequence
from typing import Any, Final

import msgspec
from msgspec import Struct

from postroom.base.wire.codec import BadBody, parse
from postroom.base.wire.message import Headers
from postroom.base.wire.states import Outcome
from postroom.base.wire.steps import RecordedStep
from postroom.base.wire.tenants import NO_TENANT, Tenant, tenant_of

CUT_OFF: Final = "it was cut off by a shutdown"
"""Begins the error of an attempt that had not finished when its consumer's grace period ended."""

MAX_VALUES: Final = 100  # of one field, if it is a list
MAX_VALUE_LENGTH: Final = 500  # characters; a longer value is not recorded
_LIST_DEPTH: Final = 10  # lists that are nested more deeply are not searched

REASONS: Final = {
    "before": "the history does not reach back further",
    "off": "the history is turned off",
    "pending": "a worker may not have written its latest attempts yet",
    "killed": "a worker was killed, or lost its connection, before it had written its latest attempts",
    "overflow": "a worker could not write to the history, or its writes were lost",
    "unrecorded": "a worker was running with the history turned off",
}

_FINAL_OUTCOMES: Final = {"consumed": Outcome.SUCCEEDED, "buried": Outcome.FAILED, "dropped": Outcome.DROPPED}


class LogLine(Struct, array_like=True, gc=False):
    """A line that a handler has logged. ``at`` is a Unix time, and ``level`` a name such as ``INFO``."""

    at: float
    level: str
    text: str


class RecordedAttempt(Struct, array_like=True, omit_defaults=True, gc=False):
    """An attempt that has ended. This is the stored format, so add new fields at the end, with defaults.

    ``ended`` and ``published`` are Unix times, and ``seconds`` is the duration, if it is known. ``attempt`` counts
    from 1. ``outcome`` is ``consumed``, ``failed`` (it is tried again), ``retried`` (the handler raised ``Retry``),
    ``buried``, ``dropped`` or ``interrupted`` (its process ended, and it runs again without being counted).
    ``host`` and ``pid`` are the consumer's.

    ``parent_queue`` and ``parent_id`` name the event whose handler published this one. The id is empty if that was a
    batch. ``fields`` has the searchable values. The job's ``DetailRule`` chooses them, and says whether ``payload``,
    ``log`` and ``traceback`` are kept. ``headers`` has those with which the call can be enqueued again. It is None
    unless the payload is whole: neither cut nor erased, and without masked secrets.

    ``step``, ``ending`` and ``timeline`` are those of a flow's ``StepReport``. The last attempt of a step is
    ``failed`` too if the flow's function gets the failure.

    ``final`` is the ``Outcome`` of an event that counts as ``dropped`` because it was cancelled or replaced, or
    because it was a request that failed, and of a job that a flow has given up. Whoever cancels a waiting event
    records that as such an attempt. The requeue of a dead letter is recorded as a ``retried`` attempt without a
    duration and a ``pid``, and its drop as such a ``dropped`` one.

    ``reply`` is the mail server's answer to an attempt to send a mail.

    ``tenant`` is kept whatever the ``DetailRule`` says, and also in a stream. It may name a person, so ``erase``
    removes it with the details.
    """

    queue: str
    id: str
    ended: float
    seconds: float | None
    outcome: str
    attempt: int = 1
    published: float = 0.0
    host: str = ""
    pid: int = 0
    release: str = ""
    name: str = ""
    error: str = ""
    parent_queue: str = ""
    parent_id: str = ""
    fields: dict[str, list[str]] = {}
    payload: bytes | None = None
    log: list[LogLine] = []
    traceback: str = ""
    step: str = ""
    ending: str = ""
    timeline: tuple[RecordedStep, ...] = ()
    final: str = ""
    headers: Headers | None = None
    reply: str = ""
    tenant: Tenant = NO_TENANT

    @property
    def has_failed(self) -> bool:
        return self.outcome in ("failed", "buried") or self.final == Outcome.FAILED

    @property
    def final_outcome(self) -> Outcome | None:
        """How the event has ended with this attempt, or None if it went on. A flow is also consumed whenever it
        begins to wait, so it has ended only if it has an ``ending``."""
        if self.final:
            return Outcome(self.final)
        if self.ending == "cancelled":
            return Outcome.CANCELLED
        return _FINAL_OUTCOMES.get(self.outcome)

    @property
    def is_presumed(self) -> bool:
        """Whether this records a cancellation by somebody who has not seen the event, which may have ended before."""
        return self.final == Outcome.CANCELLED and not self.published

    @property
    def is_requeue(self) -> bool:
        """Whether this only records that the event's dead letter was requeued."""
        return self.outcome == "retried" and self.seconds is None and not self.pid

    @property
    def is_letter_drop(self) -> bool:
        """Whether this only records that the event's dead letter was dropped."""
        return self.final == Outcome.DROPPED and self.seconds is None and not self.pid

    @property
    def is_about_letter(self) -> bool:
        """Whether this only records what an operator has done with the event's dead letter."""
        return self.is_requeue or self.is_letter_drop

    @property
    def started(self) -> float:
        return self.ended - (self.seconds or 0.0)

    @property
    def cursor(self) -> str:
        """A text that sorts like the attempts of a list. Pass it as ``before`` to get the next page."""
        return f"{self.ended:018.7f}_{self.attempt:06}_{self.pid}_{self.queue}_{self.id}"

    @property
    def has_details(self) -> bool:
        """Whether the attempt has a tenant, or anything that may quote its payload."""
        texts = self.error or self.fields or self.log or self.traceback or self.step or self.timeline or self.reply
        return bool(texts) or self.payload is not None or self.tenant != NO_TENANT


def deciding(attempts: Sequence[RecordedAttempt]) -> RecordedAttempt | None:
    """Returns the one of an event's attempts, given newest first, that says how the event stands. That is the latest,
    except that neither a dropped duplicate nor a presumed cancellation undoes an earlier ending, and that the requeue
    or the drop of a dead letter undoes only a failure."""
    witnessed = [attempt for attempt in attempts if not attempt.is_presumed]
    if len(witnessed) > 1 and witnessed[0].is_about_letter and not witnessed[1].has_failed:
        del witnessed[0]  # The operator's clock was ahead of the consumer's, or the letter was an earlier event's.
    if not witnessed or witnessed[0].final_outcome is None:
        for attempt in attempts:
            if attempt.is_presumed:
                return attempt
        return witnessed[0] if witnessed else None
    latest = witnessed[0]
    if latest.final_outcome is Outcome.DROPPED and not latest.ending and not latest.is_letter_drop:
        for attempt in witnessed:
            if attempt.final_outcome is Outcome.SUCCEEDED and attempt.published == latest.published:
                return attempt
            if attempt.ending:  # A flow that has ended as cancelled drops its further events.
                return attempt if attempt.final_outcome is Outcome.CANCELLED else latest
    return latest


class Gap(Struct, frozen=True):
    """A time in which attempts may have ended that the history lacks. ``kind`` is a key of ``REASONS``. ``queues``
    is empty if the gap concerns all queues."""

    since: float
    until: float
    kind: str
    queues: tuple[str, ...] = ()

    @property
    def reason(self) -> str:
        return REASONS.get(self.kind, "attempts were not recorded")


def values_of(body: bytes, paths: Sequence[str]) -> dict[str, list[str]]:
    """Returns ``values_in`` for a payload's JSON, or nothing if that is invalid."""
    try:
        return values_in(parse(body), paths)
    except BadBody:
        return {}


def values_in(payload: Any, paths: Sequence[str]) -> dict[str, list[str]]:
    """Returns the values of a payload's fields as texts, by path. A path such as ``customer.email`` passes through
    lists, and ``.`` is the whole payload. Fields without a text or a number are left out."""
    values_by_path = {}
    for path in paths:
        field_names = [] if path == "." else path.split(".")
        values = list(_values(payload, field_names))
        if values:
            values_by_path[path] = values[:MAX_VALUES]
    return values_by_path


def _values(value: Any, path: list[str], depth: int = 0) -> Iterator[str]:
    if isinstance(value, list):
        if depth < _LIST_DEPTH:
            for item in value:
                yield from _values(item, path, depth + 1)
    elif isinstance(value, dict):
        if path:
            yield from _values(value.get(path[0]), path[1:], depth)
    elif value is not None and not path:
        text = storable(value) if isinstance(value, str) else msgspec.json.encode(value).decode()
        if len(text) <= MAX_VALUE_LENGTH:
            yield text


def storable_tenant(headers: Headers) -> Tenant:
    """Returns the ``RecordedAttempt.tenant`` of an event with these headers."""
    tenant = tenant_of(headers)
    return Tenant(storable(tenant.name), storable(tenant.schema)) if tenant else NO_TENANT


def storable(text: str) -> str:
    """Escapes the characters that UTF-8 cannot encode."""
    return text if text.isascii() else text.encode("utf-8", "backslashreplace").decode()
