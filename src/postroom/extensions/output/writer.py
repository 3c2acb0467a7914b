"""``write_output``, which buffers a chunk. A background thread stores the buffer, and so does the job before its
result, and a flow before each checkpoint."""

import logging
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import cache
from hashlib import blake2b
from itertools import cycle
from threading import current_thread, main_thread
from typing import Any, Final

from msgspec import Struct, structs

from postroom.base.system.threads import ServiceThread, new_lock, sleep
from postroom.base.wire import headers as h
from postroom.base.wire.message import new_id
from postroom.base.wire.reply import WrongReply, encoded
from postroom.base.wire.step_key import step_key_in
from postroom.errors import DeclarationError, WrongPayload
from postroom.extend import Attempt, current, current_event, running
from postroom.extensions.results.outcomes import retention
from postroom.extensions.results.results import fenced, results
from postroom.extensions.results.retrying import retry_while_unavailable

from .rows import Batch, OutputRows

log = logging.getLogger("postroom")

MAX_OUTPUT_BYTES: Final = 10_000_000
"""The JSON that one attempt of a job or a step may write."""
FLUSH_INTERVAL: Final = 0.02  # seconds
FLUSH_THREADS: Final = 8
"""Their writes share a commit."""

TRUNCATED: Final = b'{"postroom-truncated":true}'
"""The last chunk of a part that has reached ``MAX_OUTPUT_BYTES``."""


class Part(Struct, frozen=True):
    """Who writes a chunk. Code that is replayed also gives the chunk's ``number``, from 1, and a chunk whose number
    is stored already is skipped. The output of any other part starts over with each attempt."""

    name: str
    number: int = 0


part_in_flow: ContextVar[Callable[[], Part | None] | None] = ContextVar("postroom_output", default=None)
"""In a flow, returns the part for the next chunk, or None to discard it."""

_creating: Final = new_lock()


def write_output(value: Any) -> None:
    """Appends a chunk to the output of the running job or flow, which its ``output`` method reads. A step writes to
    the output of its flow. The call does not block, so async code uses it too.

    An attempt of a job or a step can write 10 MB. Later chunks are discarded, which is logged and told to the
    readers. In a job that is called directly, as in a unit test, the call does nothing.

    Args:
        value: A text, or any other JSON of up to 1 MiB.

    Raises:
        DeclarationError: The job has no ``keep_results``, which says how long its output is kept.
        WrongPayload: The value is not JSON, or is too large.
    """
    try:
        chunk = encoded(value, subject="a chunk of output")
    except WrongReply as error:
        raise WrongPayload(str(error)) from error
    if (attempt := running.get()) is None:
        if current_thread() is not main_thread():
            _warn_unless_called_directly()
        return
    in_flow = part_in_flow.get()
    if attempt.output is None:
        with _creating:
            attempt.output = attempt.output or _writer_for(attempt, is_flow=in_flow is not None)
    writer = attempt.output
    assert isinstance(writer, OutputWriter)
    part = writer.own_part if in_flow is None else in_flow()
    if part is not None:
        writer.write(part, chunk)


def _warn_unless_called_directly() -> None:
    try:
        current_event()
    except LookupError:
        _warn_once()


@cache
def _warn_once() -> None:
    log.warning(
        "write_output was called on a thread that belongs to no job, so the chunk is discarded. In a thread pool, "
        "submit contextvars.copy_context().run with your function"
    )


def _writer_for(attempt: Attempt, is_flow: bool) -> "OutputWriter":
    event = attempt.messages[0]
    if not is_flow and h.STEP in event.headers:
        step = step_key_in(event)
        return OutputWriter(step.queue, step.flow, event.epoch, Part(f"item {step.item} {step.step}"))
    job = h.name_of(event.headers)
    if not is_flow and not retention(attempt.queue, job):
        raise DeclarationError(
            f"{job or attempt.queue} writes output, which is kept as long as its result: give the seconds, as in "
            "@job(keep_results=3600)"
        )
    return OutputWriter(attempt.queue, event.id, event.epoch, Part("job"))


class _PartState(Struct):
    """``key`` names the part in its rows. ``stored`` is None until the part's earlier rows have been looked at."""

    key: str
    source: str
    size: int = 0
    stored: int | None = None


class OutputWriter:
    """The output of one attempt. Any thread may write to it. It stores nothing once the database may have lost its
    earlier writes, which ends the ``epoch``."""

    def __init__(self, queue: str, event_id: str, epoch: str, own_part: Part) -> None:
        self.own_part = own_part
        self._label = f"{queue} {event_id}"
        self._rows = OutputRows(fenced(results(queue).table, epoch), queue, event_id)
        self._token = new_id()
        self._parts: dict[str, _PartState] = {}
        self._buffer: deque[tuple[Part, bytes]] = deque()
        self._unconfirmed: Batch | None = None
        """A batch that may have been stored, so that it must be tried again with the same number."""
        self._flushing = new_lock()
        self._is_scheduled = False
        self._thread = None if current().test_relay is not None else next(_threads)

    @property
    def is_flushed(self) -> bool:
        return not self._buffer and self._unconfirmed is None and not self._flushing.locked()

    def write(self, part: Part, chunk: bytes) -> None:
        if (state := self._parts.get(part.name)) is None:
            key = blake2b(part.name.encode(), digest_size=12).hexdigest()
            state = self._parts.setdefault(part.name, _PartState(key, f"{key} {self._token}"))
        if state.size > MAX_OUTPUT_BYTES:
            return
        state.size += len(chunk) + 1
        if state.size > MAX_OUTPUT_BYTES:
            log.warning("%s has written %d MB of output; the rest is discarded", self._label, MAX_OUTPUT_BYTES / 1e6)
            chunk = TRUNCATED
        self._buffer.append((part, chunk))
        if not self._is_scheduled and self._thread is not None:
            self._is_scheduled = True
            self._thread.put(self)

    def flush(self) -> None:
        """Stores all chunks. Raises Retry if the broker stays unavailable."""
        retry_while_unavailable(self._store_buffer)

    def close(self) -> None:
        """Tries once to store the chunks of an attempt that has failed, and discards them otherwise."""
        with suppress(Exception):
            self._store_buffer()
        self._thread = None
        with self._flushing:
            self._buffer.clear()
            self._unconfirmed = None

    def flush_in_background(self) -> None:
        self._is_scheduled = False
        try:
            self._store_buffer()
        except Exception as error:  # noqa: BLE001 - the next write or ``flush`` tries again
            log.debug("the output of %s cannot be stored yet: %s", self._label, error)

    def _store_buffer(self) -> None:
        with self._flushing:
            self._confirm()
            remaining = len(self._buffer)
            while remaining:
                part = self._buffer[0][0]
                state = self._parts[part.name]
                if state.stored is None:
                    self._begin(part, state)
                chunks = []
                while remaining and self._buffer[0][0].name == part.name:
                    part, chunk = self._buffer.popleft()
                    remaining -= 1
                    if not 0 < part.number <= (state.stored or 0):
                        chunks.append(chunk)
                if chunks:
                    self._append(state, chunks)

    def _begin(self, part: Part, state: _PartState) -> None:
        if part.number:
            state.stored = self._rows.count(state.key)
            return
        if not self._rows.begin(state.key):
            self._rows.forget(state.key, before=self._append(state, []))
        state.stored = 0

    def _append(self, state: _PartState, chunks: list[bytes]) -> int:
        self._unconfirmed = Batch(0, state.source, len(chunks), b"[%b]" % b",".join(chunks))
        return self._confirm()

    def _confirm(self) -> int:
        """Stores the unconfirmed batch after all others, and returns its number."""
        taken = 0
        while (batch := self._unconfirmed) is not None:
            if batch.item <= taken:
                batch = self._unconfirmed = structs.replace(batch, item=max(taken + 1, self._rows.next_item()))
            if self._rows.add(batch):
                self._unconfirmed = None
            taken = batch.item
        return taken


def _flush_all(writers: list[OutputWriter]) -> None:
    for writer in writers:
        writer.flush_in_background()
    sleep(FLUSH_INTERVAL)


_threads: Final = cycle([ServiceThread("postroom-output", _flush_all, lambda: None) for _ in range(FLUSH_THREADS)])
