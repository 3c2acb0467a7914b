"""Implements ``Session.note``, although RabbitMQ cannot change the headers of a delivered event.

A session writes the changed headers to a stream, and the next session that receives the event merges the latest note
into it. Only redelivered events are looked up, so an event that succeeds at its first delivery costs nothing.

A note also has the ``returns`` of the next delivery. RabbitMQ's own count is no evidence of a crash, because it
includes restarts and commands that only look. So a session notes one more return when it receives an event again, and
takes that back before it returns the event by choice. An event that is redelivered without a note has one return, so
a session also notes that there is none when it returns a first delivery by choice.

All queues share one stream, except those that record every start, whose many notes would push the others out.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final

from postroom.base.wire import headers as h
from postroom.base.wire.error_info import ErrorInfo
from postroom.base.wire.message import Header, Headers, Message
from postroom.base.wire.reserved_names import records_starts
from postroom.brokers.session import Delivery
from postroom.errors import BrokerError, SettingsError

from . import adoption, messages
from .amqp.connection import AlarmError, AMQPConnection, NotPermitted
from .connecting import ConnectionFactory, backoffs, log
from .note_stream import Note, NoteStream, StreamContents, declaration, digest, stream_of

TIMEOUT: Final = 10.0  # seconds to read or write notes, which may create the stream
RELEASE_TIMEOUT: Final = 1.0  # seconds to take a return back, which a shutdown waits for
FREE_RETURNS: Final = 3  # that are taken for harmless if an event's notes are unavailable
STARTS_RENEWAL_INTERVAL: Final = 10.0
NOTES_RENEWAL_INTERVAL: Final = 60.0
MAX_SETTLED: Final = 5000  # noted deliveries that may have been settled before they are forgotten


class Notes:
    """Writes and reads the notes of one session. It writes on the ``connection`` of the session's publishes. Methods
    that take several deliveries need those of one queue."""

    def __init__(self, connection: Callable[[], Awaitable[AMQPConnection]], connect: ConnectionFactory) -> None:
        self._connection = connection
        self._connect = connect
        self._streams: dict[str, NoteStream] = {}
        self._notes: dict[Delivery, Note] = {}  # the latest of each delivery, even if it could not be written
        self._held_count = 0  # of those, when the settled ones were last forgotten
        self._started: list[Delivery] = []
        self._warnings: dict[str, str] = {}  # by stream, until it works again

    def _stream(self, queue: str) -> NoteStream:
        name = stream_of(queue)
        if name not in self._streams:
            self._streams[name] = NoteStream(declaration(queue), self._connection, self._connect)
        return self._streams[name]

    # Reading

    async def restore(self, deliveries: Sequence[Delivery]) -> bool:
        """Gives redelivered events their noted headers and returns. Returns False if the notes are unavailable.

        Events that must not start twice wait for their notes as long as they are held."""
        queue = deliveries[0].queue
        must_know = records_starts(queue)
        try:
            async with asyncio.timeout(None if must_know else TIMEOUT):
                contents = await self._read(deliveries, waits_for_alarm=must_know)
        except (BrokerError, SettingsError, TimeoutError) as error:
            self._warn(queue, error)
            for delivery in deliveries:
                _assume_notes(delivery, may_have_started=_is_forbidden(error))
                delivery.keeps_notes = not _is_forbidden(error)
            return False
        for delivery in deliveries:
            _apply_notes(delivery, contents)
        return True

    async def _read(self, deliveries: Sequence[Delivery], *, waits_for_alarm: bool) -> StreamContents:
        queue = deliveries[0].queue
        backoff = backoffs()
        while True:
            try:
                contents = await self._stream(queue).read()
            except (BrokerError, SettingsError) as error:
                is_lasting = _is_forbidden(error) or (isinstance(error, AlarmError) and not waits_for_alarm)
                if is_lasting or not _held(deliveries):
                    raise
                self._warn(queue, error)
                await asyncio.sleep(next(backoff))
            else:
                self._warnings.pop(stream_of(queue), None)
                return contents

    # Writing

    def note(self, delivery: Delivery, headers: Headers) -> bool:
        """Makes these headers the event's latest note, for ``write`` to store. Returns False if it is not held.

        Of an error it keeps only the type, because the texts may have personal data, which a stream cannot erase."""
        if not _is_held(delivery):
            return False
        if len(self._notes) > self._held_count + MAX_SETTLED:
            self._forget_settled()
        changes = _find_changes(_without_texts(delivery.tag.headers), _without_texts(headers))
        self._notes[delivery] = Note(delivery.returns + 1, changes)
        return True

    def _forget_settled(self) -> None:
        self._notes = {delivery: self._notes[delivery] for delivery in self.held}
        self._held_count = len(self._notes)

    async def hold(self, deliveries: Sequence[Delivery]) -> None:
        """Notes that these restored events have one more return, unless this session releases them."""
        if not records_starts(deliveries[0].queue):
            await self.write([delivery for delivery in deliveries if self.note(delivery, delivery.message.headers)])

    async def release(self, deliveries: Iterable[Delivery]) -> None:
        """Notes that this session is about to return these events by choice, so that this counts as no return. If it
        is cancelled, the events stay among the ``held`` ones."""
        released = [delivery for delivery in deliveries if delivery in self._notes or _would_gain_return(delivery)]
        if not released:
            return
        notes = {}
        for delivery in released:
            changes = self._notes[delivery].changes if delivery in self._notes else {}
            notes[_key(delivery)] = self._notes[delivery] = Note(delivery.returns, changes)
        # An event that is left with a single return only has its next start noted, which is not worth a warning.
        is_needed = any(note.returns or note.changes for note in notes.values())
        await self._store(released[0].queue, notes, RELEASE_TIMEOUT, warns=is_needed)
        for delivery in released:
            self._notes.pop(delivery, None)

    async def release_to_copy(self, delivery: Delivery) -> None:
        """Notes that a copy, which has the same notes, is about to replace the event. Nobody looks them up at its
        first delivery, so they must count the return of a crash during that."""
        note = self._notes.pop(delivery, None)
        if note is not None:
            notes = {_key(delivery): Note(max(1, delivery.returns), note.changes)}
            await self._store(delivery.queue, notes, RELEASE_TIMEOUT)

    @property
    def held(self) -> list[Delivery]:
        """The deliveries that have a note, and are still in hand."""
        return _held(self._notes)

    async def write(self, deliveries: Sequence[Delivery]) -> bool:
        """Stores the latest notes of those of these events that are held, and returns whether that worked."""
        notes = {_key(delivery): self._notes[delivery] for delivery in _held(deliveries) if delivery in self._notes}
        if not notes:
            return False
        return await self._store(deliveries[0].queue, notes, TIMEOUT)

    async def _store(self, queue: str, notes: dict[str, Note], timeout: float, *, warns: bool = True) -> bool:
        try:
            async with asyncio.timeout(timeout):
                await self._stream(queue).write_notes(notes)
        except (BrokerError, SettingsError, TimeoutError) as error:
            if warns:
                self._warn(queue, error)
            return False
        return True

    async def write_starts(self, deliveries: Sequence[Delivery]) -> bool:
        """Notes that these events are about to start, retrying until the note is confirmed. Returns False if any
        delivery became invalid.

        During an alarm the events start without a note, because only consuming can end the alarm. They also do if
        this account may not use the stream."""
        if len(self._started) > MAX_SETTLED:
            self._started = _held(self._started)
        self._started += deliveries
        queue = deliveries[0].queue
        backoff = backoffs()
        while all(map(_is_held, deliveries)):
            try:
                await self._stream(queue).write_starts([delivery.message for delivery in deliveries])
            except (BrokerError, SettingsError) as error:
                self._warn(queue, error)
                if isinstance(error, AlarmError) or _is_forbidden(error):
                    break
                await asyncio.sleep(next(backoff))
            else:
                self._warnings.pop(stream_of(queue), None)
                break
        return all(map(_is_held, deliveries))

    # Renewing, because RabbitMQ deletes the oldest entries of a full stream

    async def renew_notes(self) -> None:
        """Periodically writes the notes of events that are still held again. Runs until cancelled."""
        while True:
            await asyncio.sleep(NOTES_RENEWAL_INTERVAL)
            self._forget_settled()
            await asyncio.gather(*map(self.write, _by_stream(self._notes)))

    async def renew_starts(self) -> None:
        """Periodically writes the starts of events that are still held again. Runs until cancelled."""
        while True:
            await asyncio.sleep(STARTS_RENEWAL_INTERVAL)
            groups = _by_stream(_held(self._started))
            self._started = []
            await asyncio.gather(*map(self.write_starts, groups))

    def _warn(self, queue: str, error: Exception) -> None:
        stream = stream_of(queue)
        why = str(error) or "RabbitMQ does not answer"
        if self._warnings.get(stream) == why:
            return
        self._warnings[stream] = why
        if not records_starts(queue):
            effect = "If this worker ends meanwhile, the attempts and crashes of its jobs may be miscounted"
        elif isinstance(error, AlarmError):
            effect = "A job that starts now may run again if this worker is killed"
        elif _is_forbidden(error):
            effect = "Every job that RabbitMQ delivers again counts as started, even if it never ran"
        else:
            effect = "The queue's jobs wait while Postroom keeps trying"
        advice = ". Check this account's permissions, and run: postroom declare" if _is_forbidden(error) else ""
        text = "the worker cannot record or look up what happens to its jobs in the RabbitMQ stream %r: %s. %s%s"
        log.warning(text, stream, why, effect, advice)


def _would_gain_return(delivery: Delivery) -> bool:
    """Returns whether this is a first delivery, whose redelivery counts as a return unless a note denies that."""
    is_first = not delivery.tag.returns and not delivery.returns
    return is_first and not records_starts(delivery.queue) and _is_recognizable(delivery) and _is_held(delivery)


def _is_recognizable(delivery: Delivery) -> bool:
    """Returns False for an event without an id or a time, which differs at each delivery."""
    return delivery.named and not isinstance(delivery.message, messages.UndatedMessage)


def _apply_notes(delivery: Delivery, contents: StreamContents) -> None:
    message = delivery.message
    if not _is_recognizable(delivery):
        _assume_notes(delivery, may_have_started=False)
        delivery.keeps_notes = False
        return
    if contents.has_started(message):
        message.headers = message.headers | {h.STARTED: True}
    note = contents.notes.get(_key(delivery), Note(1, {}))
    headers = message.headers | note.changes
    message.headers = {name: value for name, value in headers.items() if value is not None}
    if not records_starts(delivery.queue):  # Their consumers tell deliveries apart by RabbitMQ's count.
        delivery.returns = note.returns


def _assume_notes(delivery: Delivery, *, may_have_started: bool) -> None:
    """Does without an event's notes. If it ``may_have_started`` without one, it counts as started, because a task
    must not run twice, and a suspect must not kill consumers for ever."""
    message = delivery.message
    if records_starts(delivery.queue):
        if may_have_started:
            message.headers = message.headers | {h.STARTED: True}
        return
    if delivery.tag.subscription.form != adoption.CLASSIC:  # A classic queue counts only up to two.
        delivery.returns = max(1, delivery.returns - FREE_RETURNS)
    if may_have_started and h.is_suspect(message.headers):
        message.headers = message.headers | {h.SUSPECT: delivery.returns}


def _find_changes(old: Headers, new: Headers) -> dict[str, Header | None]:
    changes: dict[str, Header | None] = dict.fromkeys(old.keys() - new.keys())
    for name, value in new.items():
        if old.get(name) != value or type(old[name]) is not type(value):  # True equals 1.
            changes[name] = value
    return changes


def _without_texts(headers: Headers) -> Headers:
    safe_headers = {name: value for name, value in headers.items() if name not in h.TEXTS}
    if h.LAST_ERROR in headers:
        safe_headers[h.LAST_ERROR] = ErrorInfo.from_stored(h.text(headers, h.LAST_ERROR)).without_details()
    return safe_headers


def _key(delivery: Delivery) -> str:
    """Returns what stands for the event in a note, whatever has been noted about it."""
    message = delivery.message
    as_published = Message(message.id, b"", delivery.tag.headers, message.published)
    return digest(as_published, f"{delivery.queue} ").hex()


def _by_stream(deliveries: Iterable[Delivery]) -> list[list[Delivery]]:
    groups: dict[str, list[Delivery]] = {}
    for delivery in deliveries:
        groups.setdefault(stream_of(delivery.queue), []).append(delivery)
    return list(groups.values())


def _held(deliveries: Iterable[Delivery]) -> list[Delivery]:
    return list(filter(_is_held, deliveries))


def _is_held(delivery: Delivery) -> bool:
    return bool(delivery.tag.subscription.holds(delivery.tag))


def _is_forbidden(error: Exception) -> bool:
    return isinstance(error, NotPermitted) or isinstance(error.__cause__, NotPermitted)
