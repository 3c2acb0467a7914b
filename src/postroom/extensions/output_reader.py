"""Reads the output of a job or a flow, until it has ended."""

import re
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from functools import partial
from threading import Lock
from typing import Any, Final, Literal
lazy import asyncio

import msgspec
from msgspec import Struct

from postroom.base.system.threads import refuse_on_a_loop
from postroom.base.wire.values import ANY
from postroom.errors import BrokerError, PostroomError
from postroom.extend import Route, current, in_callers_context
from postroom.extensions.result_wait import ResultWait
from postroom.extensions.results.output_rows import PAGE_SIZE, Batch, Entry, OutputRows, Restart
from postroom.extensions.results.results import results

from .output.writer import TRUNCATED

POLL_SHARE: Final = 0.1
"""A reader sleeps for this share of the time since its last chunk, within the following bounds in seconds."""
MIN_POLL_INTERVAL: Final = 0.04
MAX_POLL_INTERVAL: Final = 1.0
END_CHECK_INTERVAL: Final = 0.2
"""The least seconds between two checks whether the event has ended."""
UNKNOWN_TIMEOUT: Final = 30.0
"""Seconds without a chunk after which a reader makes sure that the event exists."""

_lookups: Final = Lock()
"""The readers of a process take turns to look their events up, so that many need no more connections than one."""

_POSITION: Final = re.compile(r"(\d{1,15})-(\d{1,15})-(\d{1,15})", re.ASCII)
"""A position is ``restart-item-index``. ``_OutputCursor`` explains the three numbers."""
_split: Final = msgspec.json.Decoder(list[msgspec.Raw]).decode


class Chunk(Struct, frozen=True):
    """A piece of output, or a notice about it.

    Attributes:
        kind: ``output`` for a value of ``write_output``. ``restart`` if chunks have become void: discard all that
            you have read, because those that still count follow. ``truncated`` if output beyond the limit was
            discarded here.
        value: What was written, as JSON data. None for a notice.
        position: Pass it as ``after`` to continue after this chunk. It fits the ``id`` of a server-sent event.
    """

    kind: Literal["output", "restart", "truncated"]
    value: Any
    position: str


class Output:
    """The result of a job's ``output`` method. Each ``for`` or ``async for`` over it reads anew."""

    def __init__(self, route: Route[Any], function: Callable[..., Any], event_id: str, after: str | None) -> None:
        self._new_wait = partial(ResultWait, route, function, event_id, float("inf"), _lookups)
        self._wait = self._new_wait()  # It refuses wrong arguments at once.
        position = _POSITION.fullmatch(after or "0-0-0") if isinstance(after, str | None) else None
        if position is None:
            raise PostroomError(f"after={after!r:.80} is not a position in an output: pass the position of a chunk")
        self._position = tuple(map(int, position.groups()))

    def __iter__(self) -> Iterator[Chunk]:
        refuse_on_a_loop("a for loop over output", "its chunks with async for")
        reading = self._begin(self._wait)
        while not reading.is_over:
            if reading.needs_check:
                reading.check()
            try:
                page = reading.rows.page(reading.item)
            except BrokerError as error:
                reading.tolerate(error)
            else:
                yield from reading.chunks_in(page)
            time.sleep(reading.pause())
        reading.raise_failure()

    async def __aiter__(self) -> AsyncIterator[Chunk]:
        # Only now can the tenant of an async view be known.
        reading = await in_callers_context(partial(asyncio.to_thread, lambda: self._begin(self._new_wait())))
        while not reading.is_over:
            if reading.needs_check:
                await current().workers.call_in_thread(reading.check)
            try:
                page = await reading.rows.page_async(reading.item)
            except BrokerError as error:
                reading.tolerate(error)
            else:
                for chunk in reading.chunks_in(page):
                    yield chunk
            await asyncio.sleep(reading.pause())
        reading.raise_failure()

    def _begin(self, wait: ResultWait) -> _OutputCursor:
        with suppress(BrokerError):  # The cursor waits for the end of an outage.
            wait.check_id()
        rows = OutputRows(results(wait.queue).table, wait.queue, wait.event_id)
        return _OutputCursor(rows, wait, *self._position)


class _OutputCursor:
    """One pass over an output. It has read ``index`` chunks of the batch ``item``, and knows of the restarts up to
    the item ``restart``. It ends with the first short page that was read after the event had ended."""

    def __init__(self, rows: OutputRows, wait: ResultWait, restart: int, item: int, index: int) -> None:
        self.rows = rows
        self.item = item
        self.is_over = False
        self._wait = wait
        self._restart = restart
        self._index = index
        self._has_output = item > 0
        self._valid_tokens: dict[str, str] = {}
        self._unread_restart = 0
        self._has_more = True
        self._has_ended = False
        self._failure: PostroomError | None = None
        self._last_chunk = self._last_lookup = time.monotonic()
        self._last_check = 0.0

    @property
    def needs_check(self) -> bool:
        if self._last_check == 0:
            return True
        return not (self._has_ended or self._has_more) and time.monotonic() - self._last_check >= END_CHECK_INTERVAL

    def check(self) -> None:
        """Finds out whether the event has ended. The first call also loads the restarts."""
        now = time.monotonic()
        self._check_end(now)
        if self._last_check == 0:
            for restart in self.rows.restarts():
                self._note_restart(restart)
        self._last_check = now

    def _check_end(self, now: float) -> None:
        try:
            self._has_ended = self._wait.has_succeeded()
            if not self._has_ended and now - max(self._last_chunk, self._last_lookup) >= UNKNOWN_TIMEOUT:
                self._last_lookup = now
                self._wait.check_exists(has_run=self._has_output)
        except BrokerError as error:
            self.tolerate(error)
        except PostroomError as error:
            self._has_ended = True
            self._failure = error

    def tolerate(self, error: BrokerError) -> None:
        if error.permanent:
            raise error
        self._has_more = False

    def chunks_in(self, page: list[Entry]) -> Iterator[Chunk]:
        for entry in page:
            if isinstance(entry, Restart):
                self._note_restart(entry)
        if self._unread_restart > self._restart:
            yield from self._start_over()
            return
        for entry in page:
            if isinstance(entry, Batch) and self._valid_tokens.get(entry.part, entry.token) == entry.token:
                yield from self._chunks_of(entry)
            self.item = entry.item + 1
            self._index = 0
        self._has_more = len(page) == PAGE_SIZE
        self.is_over = self._has_ended and not self._has_more

    def _note_restart(self, restart: Entry) -> None:
        if restart.item > self._unread_restart:
            self._valid_tokens[restart.part] = restart.token
            self._unread_restart = restart.item

    def _start_over(self) -> Iterator[Chunk]:
        self._restart = self._unread_restart
        self.item = 0
        self._index = 0
        self._has_more = True
        if self._has_output:
            self._has_output = False
            yield Chunk("restart", None, f"{self._restart}-0-0")

    def _chunks_of(self, batch: Batch) -> Iterator[Chunk]:
        first = self._index if batch.item == self.item else 0
        for index, raw in enumerate(_split(batch.body)[first:], first + 1):
            self._has_output = True
            self._last_chunk = time.monotonic()
            position = f"{self._restart}-{batch.item}-{index}"
            body = bytes(raw)
            if body == TRUNCATED:
                yield Chunk("truncated", None, position)
            else:
                yield Chunk("output", ANY.decode(body, ""), position)

    def pause(self) -> float:
        if self.is_over or self._has_more:
            return 0.0
        silence = time.monotonic() - self._last_chunk
        return min(max(MIN_POLL_INTERVAL, silence * POLL_SHARE), MAX_POLL_INTERVAL)

    def raise_failure(self) -> None:
        if self._failure is not None:
            raise self._failure
