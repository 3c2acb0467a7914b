"""Buffers and stores the chunks that jobs and flows pass to ``write_output``.

A background thread stores the buffer. A job also stores it before its result, and a flow before each checkpoint.

A *part* is the output of one job, one step, or one turn of a flow's function.

Only the output of the attempt that stores the result counts. So an attempt *claims* its part with
its first chunk, *confirms* the claim before its result, and *withdraws* it if it fails. It can neither claim nor
confirm a part that has its result. The next attempt or replay voids the chunks of a killed attempt.
"""

import logging
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from itertools import cycle
from threading import current_thread, main_thread
from typing import Any, Final

from msgspec import Struct, field

from postroom.base.system.contexts import uninherited
from postroom.base.system.threads import ServiceThread, new_lock, sleep
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message, new_id
from postroom.base.wire.reply import WrongReply, encode_result
from postroom.base.wire.step_key import StepKey, step_key_in
from postroom.errors import DeclarationError, WrongPayload
from postroom.extend import Attempt, broker, current, current_event, running
from postroom.extensions.results.argument_hashes import hash_call
from postroom.extensions.results.item_rows import ItemRows
from postroom.extensions.results.outcome_rows import OutcomeRows
from postroom.extensions.results.outcomes import retention
from postroom.extensions.results.output_rows import JOB, OutputPart, OutputRows
from postroom.extensions.results.results import DEFAULT_RETENTION, Results, fenced, results
from postroom.extensions.results.retries import retry_while_unavailable
from postroom.extensions.results.states import ResultState

log = logging.getLogger("postroom")

MAX_OUTPUT_BYTES: Final = 10_000_000
"""The JSON that one attempt of a job or a step may write."""
FLUSH_INTERVAL: Final = 0.02  # seconds
FLUSH_THREADS: Final = 8
"""The number of threads that store buffers. Their concurrent writes share a commit."""

TRUNCATED: Final = b'{"postroom-truncated":true}'
"""The last chunk of a part that has reached ``MAX_OUTPUT_BYTES``."""


class Destination(Struct, frozen=True):
    """Where a chunk goes. ``is_open`` looks up whether the part still takes this attempt's output. Code that is
    replayed also gives the chunk's ``number``, from 1, and a chunk whose number is stored already is skipped."""

    part: OutputPart
    is_open: Callable[[Results], bool]
    number: int = 0
    after: str = ""
    """The operation of the flow that a numbered chunk follows."""
    passed: frozenset[str] = frozenset()
    """The steps before a restart in a flow's function. ``number`` then counts the chunks before it."""


destination_in_flow: ContextVar[Callable[[bool], Destination | None] | None] = uninherited(
    "postroom_output", default=None
)
"""The function that a running flow sets to choose the next chunk's destination. Its argument says whether the chunk
is a restart. If it returns None, the chunk is discarded."""

_RESTART: Final = b""
"""Stands for ``restart_output`` among the buffered chunks."""

_creating: Final = new_lock()


def write_output(value: Any) -> None:
    """Appends a chunk to the output of the running job or flow, which its ``output`` method reads. A step writes to
    the output of its flow. The call does not block, so async code uses it too.

    An attempt of a job or a step can write 10 MB. Later chunks are discarded, which is logged and told to the
    readers. In a job that is called directly, as in a unit test, the call does nothing.

    Args:
        value: A text, or any other JSON of up to 1 MiB.

    Raises:
        DeclarationError: The job has no ``keep_results``, which says how long its output is kept. It is not retried.
        WrongPayload: The value is not JSON, or is too large.
        LookupError: The calling thread of a worker belongs to no job.
    """
    try:
        chunk = encode_result(value, subject="a chunk of output")
    except WrongReply as error:
        raise WrongPayload(str(error)) from error
    _append(chunk)


def restart_output() -> None:
    """Takes back what this attempt of a job or a step has written, as before a fallback to another model. Readers get
    ``restart``. In a flow's function, it takes back what the function and its steps have written so far, since the
    latest ``run.restart``. Like ``write_output``, it does not block.

    Raises:
        DeclarationError: The job has no ``keep_results``.
    """
    _append(_RESTART)


def _append(chunk: bytes) -> None:
    if (attempt := running.get()) is None:
        if current().runs_jobs and current_thread() is not main_thread():
            _refuse_unless_called_directly()
        return
    if attempt.has_failed:  # A thread has outlived its attempt.
        return
    choose_destination = destination_in_flow.get()
    if attempt.output is None:
        with _creating:
            attempt.output = attempt.output or _writer_for(attempt, is_flow=choose_destination is not None)
    writer = attempt.output
    assert isinstance(writer, OutputWriter)
    destination = writer.own_destination if choose_destination is None else choose_destination(chunk == _RESTART)
    if destination is not None:
        writer.write(destination, chunk)


def _refuse_unless_called_directly() -> None:
    try:
        current_event()
    except LookupError:
        raise LookupError(
            "write_output was called on a thread that belongs to no job. In a thread pool, submit "
            "contextvars.copy_context().run with your function"
        ) from None


def _writer_for(attempt: Attempt, is_flow: bool) -> OutputWriter:
    event = attempt.messages[0]
    if not is_flow and h.STEP in event.headers:
        step = step_key_in(event)
        destination = Destination(OutputPart(step.step, step.item), partial(_awaits_item, step))
        return OutputWriter(step.queue, step.flow, event, destination)
    job = h.name_of(event.headers)
    if not is_flow and not retention(attempt.queue, job):
        attempt.max_attempts = 1
        raise DeclarationError(
            f"{job or attempt.queue} writes output, which is kept as long as its result: only a flow, or a job with "
            'an option such as keep_results="1h", can do that'
        )
    destination = Destination(JOB, partial(_awaits_result, event.id, attempt.started))
    return OutputWriter(attempt.queue, event.id, event, destination)


def _awaits_item(key: StepKey, stored: Results) -> bool:
    """Returns whether the flow still waits for the result of this item of a parallel step."""
    if not key.seed:  # Release 0.2 has published it.
        return True
    return ItemRows(key).is_awaited(stored.table)


def _awaits_result(event_id: str, started: float, stored: Results) -> bool:
    """Returns False if another attempt has succeeded since this one has ``started``."""
    row = stored.one(event_id)
    return row is None or row.state != ResultState.DONE or row.at <= started


class _PartState(Struct):
    """What one attempt has written to a part.

    ``stored`` counts the chunks of earlier replays, and is None until the part is claimed."""

    destination: Destination
    token: str = field(default_factory=new_id)
    size: int = 0
    stored: int | None = None
    is_closed: bool = False


class _PendingBatch(Struct):
    """A batch that may have been stored, so that it must be tried again with the same ``item``."""

    part: OutputPart
    token: str
    chunks: list[bytes]
    item: int = 0


class OutputWriter:
    """The output of one attempt. Any thread may write to it. It stores nothing once the database may have lost its
    earlier writes, which ends the epoch of ``event``. ``queue`` and ``event_id`` name the owner of the output, which
    for a step is its flow."""

    def __init__(self, queue: str, event_id: str, event: Message, own_destination: Destination) -> None:
        self._queue = queue
        self._event = event
        self.own_destination = own_destination
        self._label = f"{queue} {event_id}"
        self._rows = OutputRows(fenced(results(queue).table, event.epoch), queue, event_id)
        self._parts: dict[OutputPart, _PartState] = {}
        self._claimed: set[OutputPart] = set()
        """The parts that are neither confirmed nor withdrawn yet."""
        self._buffer: deque[tuple[Destination, bytes]] = deque()
        self._pending: _PendingBatch | None = None
        self._flushing = new_lock()
        self._is_scheduled = False
        self._thread = next(_threads) if current().workers.streams_output else None

    @property
    def is_flushed(self) -> bool:
        return not (self._buffer or self._claimed or self._pending or self._flushing.locked())

    def write(self, destination: Destination, chunk: bytes) -> None:
        state = self._parts.get(destination.part) or self._parts.setdefault(destination.part, _PartState(destination))
        if chunk == _RESTART:
            state.size = 0
        if state.is_closed or state.size > MAX_OUTPUT_BYTES:
            return
        state.size += len(chunk) + 1
        if state.size > MAX_OUTPUT_BYTES:
            log.warning(
                "%s has written %d MB of output, which is the limit. The job continues, but the rest of its output "
                "is discarded",
                self._label,
                MAX_OUTPUT_BYTES / 1e6,
            )
            chunk = TRUNCATED
        self._buffer.append((destination, chunk))
        if not self._is_scheduled and self._thread is not None:
            self._is_scheduled = True
            self._thread.put(self)

    def flush(self) -> None:
        """Stores all chunks, and confirms their parts. Raises Retry if the broker stays unavailable."""
        retry_while_unavailable(partial(self._settle, keeps_output=True))

    def void(self) -> None:
        """Withdraws the parts that are not confirmed. Raises Retry if the broker stays unavailable."""
        retry_while_unavailable(partial(self._settle, keeps_output=False))

    def close(self, is_retried: bool, is_cancelled: bool = False) -> None:
        """Ends an attempt that has failed, with one try. Only the last attempt of a job, and a cancelled step, keep
        their output."""
        keeps_output = is_cancelled
        if JOB in self._parts:
            keeps_output = not is_retried
        with suppress(Exception):
            self._settle(keeps_output=keeps_output)
        self._thread = None
        with self._flushing:
            self._buffer.clear()
            self._pending = None

    def flush_in_background(self) -> None:
        self._is_scheduled = False
        try:
            with self._flushing:
                self._start_log()
                self._store_buffer()
        except Exception as error:  # noqa: BLE001 - the next write or ``flush`` tries again
            log.debug("the output of %s cannot be stored yet: %s", self._label, error)

    def _settle(self, *, keeps_output: bool) -> None:
        with self._flushing:
            has_just_claimed = self._start_log()
            self._store_buffer()
            for part in tuple(self._claimed):
                if not keeps_output:
                    self._withdraw(part)
                elif not has_just_claimed:
                    self._confirm(part)
                self._parts[part].is_closed = True
                self._claimed.remove(part)

    def _confirm(self, part: OutputPart) -> None:
        owner = self._rows.owner(part)
        if owner is None or not self._parts[part].destination.is_open(self._rows.results):
            return
        token = self._parts[part].token
        if owner != token:  # Another attempt has run at the same time.
            self._rows.restart(part, token)
        self._rows.forget_others(part, token)

    def _withdraw(self, part: OutputPart) -> None:
        self._rows.withdraw(part, self._parts[part].token)

    def _restart(self, destination: Destination, state: _PartState) -> None:
        part = destination.part
        if state.is_closed or not destination.is_open(self._rows.results):
            return
        if part.turn is not None:
            self._rows.take_back(part, destination.number, destination.passed)
        elif part in self._claimed:
            self._withdraw(part)
            self._claimed.remove(part)
            state.token = new_id()
            state.stored = None

    def _start_log(self) -> bool:
        """Claims a job's part together with the buffered chunks, if it is the first to store anything for that job.
        Returns whether it has. The caller holds ``_flushing``."""
        state = self._parts.get(JOB)
        if state is None or state.stored is not None or broker().results is None:
            return False
        chunks = [chunk for _, chunk in self._buffer.copy()]
        if not chunks or _RESTART in chunks:
            return False
        token = new_id()  # If the answer is lost, the next try takes over from this token, as from a killed attempt.
        if not self._rows.start(hash_call(self._queue, self._event), token, chunks):
            return False
        for _ in chunks:
            self._buffer.popleft()
        state.token = token
        state.stored = 0
        self._claimed.add(JOB)
        return True

    def _store_buffer(self) -> None:
        """Stores the chunks that are buffered now. Consecutive chunks form one batch if they belong to the same part
        and follow the same operation of a flow. A restart ends a batch. The caller holds ``_flushing``."""
        self._store_pending()
        remaining = len(self._buffer)  # Other threads may append more meanwhile.
        while remaining:
            first = self._buffer[0][0]
            part = first.part
            state = self._parts[part]
            if self._buffer[0][1] == _RESTART:
                self._restart(first, state)
                self._buffer.popleft()
                remaining -= 1
                continue
            if state.stored is None:
                state.stored = self._claim(state)
            chunks = []
            while remaining and self._buffer[0][0].part == part and self._buffer[0][0].after == first.after:
                if self._buffer[0][1] == _RESTART:
                    break
                destination, chunk = self._buffer.popleft()
                remaining -= 1
                # Skip a numbered chunk that an earlier replay has stored.
                if not 0 < destination.number <= state.stored:
                    chunks.append(chunk)
            if chunks and not state.is_closed:
                token = OutputPart(first.after).key if first.number else state.token
                self._pending = _PendingBatch(part, token, chunks)
                self._store_pending()

    def _claim(self, state: _PartState) -> int:
        """Claims the part of a job or a step, or closes a part that takes no more output.

        Returns the number of the part's chunks that earlier replays have stored."""
        part = state.destination.part
        if not state.destination.is_open(self._rows.results):
            state.is_closed = True
            return 0
        if part.turn is not None:
            return self._rows.count(part)
        if part == JOB:  # The output stays even if the job ends without a result.
            hashes = hash_call(self._queue, self._event)
            OutcomeRows.of(self._rows.results).set_arguments(self._event.id, hashes, DEFAULT_RETENTION)
        if not self._rows.begin(part):
            self._rows.restart(part, state.token)
        self._claimed.add(part)
        return 0

    def _store_pending(self) -> None:
        """Stores the pending batch. If another entry has its item number, tries again with a higher one."""
        tried_item = 0
        while (batch := self._pending) is not None:
            if batch.item <= tried_item:
                batch.item = max(tried_item + 1, self._rows.next_item())
            if self._rows.add(batch.item, batch.part, batch.token, batch.chunks):
                self._pending = None
            tried_item = batch.item


def _flush_all(writers: list[OutputWriter]) -> None:
    for writer in writers:
        writer.flush_in_background()
    sleep(FLUSH_INTERVAL)


_threads: Final = cycle([ServiceThread("postroom-output", _flush_all, lambda: None) for _ in range(FLUSH_THREADS)])
