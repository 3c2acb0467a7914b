"""The stored state of a flow: its own row in the table ``results``."""

from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec import Struct

from postroom.base.wire.event import Progress
from postroom.base.wire.message import Message
from postroom.base.wire.problem_note import parse_problem
from postroom.base.wire.values import StoredValue
from postroom.extensions.results.result_notes import read_note
from postroom.extensions.results.results import ResultRow
from postroom.extensions.results.states import ENDED, FlowState, StepState

NOTIFIED: Final = "?"
"""The prefix of the step under which notifications are stored."""

PARKED: Final = "!+"
"""The step whose items are the rows of the module ``later_starts``."""

BEGUN: Final = "!!"
"""The prefix of the row that reserves an idempotency key, which follows it."""

TOMBSTONE: Final = "!-cancelled"
"""The row which says that an event with this id was cancelled before its flow began. It is not the flow's own row,
which would keep the id from being published again."""

UPCOMING: Final = "!>"
"""The prefix of the row which says that the flow was about to run the step whose name follows, or has tried it. So
a deploy may remove the step before it."""

CORRECTION: Final = "!~"
"""The prefix of the rows of the module ``corrections``."""

WAIT: Final = "wait_for "
"""The prefix of the checkpoint of a wait."""

SUSPENDED: Final = (FlowState.WAITING, FlowState.SLEEPING)

_CUTOFF: Final = " until "
"""Separates the token from the cutoff in the ``source`` of a cancelled flow, whose body must be ``null``."""


class SleepCall(Struct, frozen=True):
    """The call that has begun the sleep ``operation``. ``site`` is a digest of its place in the code."""

    operation: str
    site: str
    seconds: float


class Suspension(Struct, frozen=True, omit_defaults=True):
    """What a suspended flow waits for. Without an ``operation``, it can resume at once.

    ``operation`` is the name of the sleep, wait or parallel step. ``items`` is the number of the step's results.
    ``notifications`` maps each awaited name to the number of the last notification that the flow has seen. ``until``
    is the end of the sleep or the deadline of the wait, in seconds since the epoch. ``sleep`` is set if the sleep
    has just begun. ``set_aside`` says why the latest notification has not ended the wait.
    """

    operation: str = ""
    items: int = 0
    notifications: dict[str, int] = {}
    until: float | None = None
    sleep: SleepCall | None = None
    set_aside: str = ""


class TakenNotification(Struct, frozen=True, omit_defaults=True):
    """The checkpoint of a wait that has ended with the notification of this name and number. ``skipped`` has the
    numbers of earlier ones whose values did not fit the wait's type."""

    name: str
    item: int
    until: float | None
    skipped: list[int] = []


class KeyReservation(Struct, frozen=True):
    """The step for which an idempotency key is reserved. It is void once the flow has another ``instance``."""

    step: str
    instance: str


class FlowRecord(Struct, frozen=True, omit_defaults=True):
    """The body of the row of a flow that has not ended. Release 0.2 stored only the first three fields, and
    only while a flow waited."""

    queue: str = ""
    event: Message | None = None
    """The template for wake-ups."""
    step: str = ""
    """The awaited operation, or ``NOTIFIED`` and a name."""
    lease: str = ""
    """Unique for each delivery that claims the flow. While the flow is suspended, it identifies the suspension."""
    previous: str = ""
    """The token of the event that has suspended the flow."""
    suspension: Suspension = Suspension()
    instance: str = ""
    """Distinguishes this flow from earlier ones with its id, and changes when it is rewound."""
    turn: int = 0
    """How often the flow has called ``Run.restart``."""
    taken: dict[str, int] = {}
    """The number of the last notification of each name that earlier turns have taken."""
    discarded: list[tuple[str, int]] = []
    """The names and numbers of the notifications that were taken by waits which have been rewound."""
    cancellation: str = ""
    """The id of the request that has cancelled the flow."""
    cancelled_at: str = ""
    """The operation that raises EventCancelled."""
    cutoff: float = 0.0
    """When this id was last cancelled, by the clock of the caller. Only a start that was published later can begin a
    new flow. That flow keeps the cutoff."""
    has_leftovers: bool = False
    """Whether the rows of the cancelled flow that had this id are yet to be deleted."""
    interrupting_until: float = 0.0
    """Until this time, in seconds since the epoch, an interruption may be on its way. The flow does not compensate
    meanwhile, because the interruption would hit the compensation."""
    forget: list[str] = []
    """The checkpoints to delete before the next replay, because the flow was rewound."""
    reason: str = ""
    """Why the flow is dead."""
    sleep: SleepCall | None = None
    """The latest sleep."""
    progress: Progress | None = None
    """What the application has last reported."""

    @property
    def can_resume(self) -> bool:
        """Whether a suspended flow waits only for a worker, because it was restarted, rewound or cancelled."""
        if not self.lease:  # release 0.2 has suspended it
            return bool(self.cancellation)
        return self.suspension.operation in ("", self.cancelled_at)

    def is_current(self, step: str) -> bool:
        """Returns whether the next replay uses this checkpoint, which a restart or a rewind may have left behind."""
        return step not in self.forget and (not self.turn or step.endswith(f"@{self.turn}"))


class StoredFlow(Struct, frozen=True):
    """A flow's state. ``runner`` is the token of the event that runs the flow, or of its dead letter. ``result`` is
    the JSON that an ended flow has returned. If that could not be kept, ``runner`` says why, as the ``source`` of a
    job's result does. ``version`` changes with every write, and is also the time of it."""

    state: FlowState
    runner: str = ""
    record: FlowRecord = FlowRecord()
    result: bytes = b"null"
    version: float = 0.0

    @property
    def result_for_parent(self) -> StoredValue:
        """The result of a child flow. Its parent can read any JSON, even if that does not fit the annotation,
        unless the value would change."""
        result = read_note(self.runner, self.result)
        if self.result == b"null" or parse_problem(self.runner).fingerprint is not None:
            return result
        return StoredValue(self.result)

    @property
    def is_cancelled(self) -> bool:
        """Whether the flow has ended as cancelled, or has yet to compensate."""
        return self.state is FlowState.CANCELLED or bool(self.record.cancellation)

    @property
    def cutoff(self) -> float:
        """``FlowRecord.cutoff``. Release 0.11 and earlier have not stored it, so the flow's end stands in."""
        if self.state is FlowState.CANCELLED:
            return self.record.cutoff or self.version
        return self.record.cutoff

    def source(self) -> str:
        if self.state is FlowState.CANCELLED and self.record.cutoff:
            return f"{self.runner}{_CUTOFF}{self.record.cutoff!r}"
        return self.runner

    def body(self) -> bytes:
        return self.result if self.state in ENDED else msgspec.json.encode(self.record)


_decode = msgspec.json.Decoder(FlowRecord | float | str | None).decode


def stored_in(row: ResultRow) -> StoredFlow:
    """Decodes a flow's own row. Release 0.2 stored a sleeping flow's time, or a dead flow's reason, as the
    body."""
    state = FlowState(row.state)
    if state is FlowState.CANCELLED and _CUTOFF in row.source:
        runner, _, cutoff = row.source.rpartition(_CUTOFF)
        return StoredFlow(state, runner, FlowRecord(cutoff=float(cutoff)), version=row.at)
    if state in ENDED:
        return StoredFlow(state, row.source, result=row.body, version=row.at)
    match _decode(row.body):
        case FlowRecord() as record:
            pass
        case float(until):
            record = FlowRecord(suspension=Suspension(until=until))
        case str(reason):
            record = FlowRecord(reason=reason)
        case _:
            record = FlowRecord()
    if record.cancellation and not record.cutoff:  # Release 0.11 or earlier has cancelled it.
        record = msgspec.structs.replace(record, cutoff=row.at)
    return StoredFlow(state, row.source, record, version=row.at)


def own_row_in(rows: Iterable[ResultRow]) -> ResultRow | None:
    """Returns the flow's own row, if it is among these."""
    for row in rows:
        if not row.step:
            return row
    return None


def begun_in(row: ResultRow, instance: str) -> ResultRow | None:
    """Returns a placeholder checkpoint if this row reserves a step's idempotency key for this instance of the flow,
    and otherwise None. The placeholder has the name of the step, and the key as its body."""
    if row.state != StepState.BEGUN:
        return None
    reservation = msgspec.json.decode(row.body, type=KeyReservation)
    if reservation.instance != instance:
        return None
    key = row.step.removeprefix(BEGUN)
    return ResultRow(reservation.step, item=0, state=row.state, source=row.source, body=key.encode(), at=row.at)


def taken_in(row: ResultRow) -> TakenNotification | None:
    """Returns the notification that a checkpoint names, if it is that of a wait."""
    is_wait = row.state == StepState.DONE and not row.source and row.step.startswith(WAIT)
    return msgspec.json.decode(row.body, type=TakenNotification | None) if is_wait else None
