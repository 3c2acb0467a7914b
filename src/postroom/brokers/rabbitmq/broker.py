"""The implementation of ``brokers.base.Broker`` for RabbitMQ."""

import asyncio
import logging
import math
import socket
import time
from collections.abc import Awaitable, Callable, Generator, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec import json, structs

from postroom.base.policy.overlap import UnfinishedEvents
from postroom.base.system import time_of_day
from postroom.base.url import masked
from postroom.base.wire.headers import supersedes
from postroom.base.wire.message import Message, new_id
from postroom.base.wire.reply import Reply
from postroom.base.wire.reserved_names import ALL_QUEUES
from postroom.base.wire.states import CancelOutcome, EventState
from postroom.base.wire.stream import CANCELLED, Entry, PageCallback, StreamReader
from postroom.brokers.base import Broker
from postroom.brokers.interface.administration import (
    DeletedCallback,
    IncompletePurge,
    MoveCallback,
    ignore_deleted,
    overtakes,
)
from postroom.brokers.interface.dead_letters import SweepAction
from postroom.brokers.interface.inspection import Figures, InspectedEvent, MissingQueue
from postroom.brokers.questions import AnswerCallback, CancelMode, Question, ReportQuestion
from postroom.brokers.reported_events import all_reported_unfinished, reported_unfinished
from postroom.brokers.session import Listener, Session
from postroom.errors import BrokerError, PublishError, PublishUnknown, Unsupported

from . import (
    absences,
    address,
    cancelled_events,
    census,
    control,
    dead_letters,
    delayed_events,
    delays,
    deletion,
    notices,
    readers,
    ready_events,
    streams,
    topology,
    unroutable,
)
from .amqp.connection import AMQPConnection, NotPermitted, Resource
from .connecting import NodeCheck, connect
from .control_thread import ControlThread
from .delayed_events import IdLookup, LookupResult
from .publisher import RabbitMQPublisher
from .requests import RabbitMQRequests
from .rotation import CarefulReader
from .sender import Sender
from .shared_reading import SharedReading
lazy from . import diagnose, policies
lazy from . import management as api
lazy from .session import RabbitMQSession

if TYPE_CHECKING:
    from postroom.base.finding import Finding
    from postroom.base.problem import Problem

    from .management import Management


_management_log = logging.getLogger("postroom.management")

SAMPLE_INTERVAL = 5.0
"""Seconds between the samples of RabbitMQ's management API."""

MANAGEMENT_RETRY_DELAY = 30.0
"""Seconds before the management API is tried again after a failure."""

BROADCAST_RETRY_DELAY = 30.0
"""Seconds before the workers are asked a question again, after it has failed."""

PURGE_PASSES = 5
"""How often a purge reads the delay queues at most. A pass misses the events that are moving between two of them."""

CANCEL_TIMEOUT = 5.0
"""Seconds to wait for the publisher confirm of an entry in the stream of cancelled events."""

_superseding: Final[ContextVar[dict[str, list[Message]] | None]] = ContextVar("postroom_superseding", default=None)
"""Inside ``publishing_together``, the events of each queue that supersede others."""


class RabbitMQBroker(Broker):
    """The broker at ``url`` (see ``address.parse``). Raises SettingsError if the URL is malformed. ``program`` is
    shown in RabbitMQ's list of connections.

    AMQP has limits: ``queues`` is empty, ``figures`` lack ``in_hand``, ``delayed``, ``oldest`` and ``rate``.
    ``management``, the URL of the management API, adds the queue names, ``in_hand`` and ``rate``. Delays are rounded
    up to whole seconds, and can be 388 days at most.
    """

    keeps_positions = False
    knows_consumers = False
    lists_queues = False
    counts_exactly = False
    shows_events = False
    polls_cheaply = False
    deletes_events = False

    def __init__(
        self, url: str, secrets: str | None, management: str | None = None, program: str = "postroom"
    ) -> None:
        self.url = masked(url)
        self._url = url
        self._secrets = secrets
        self._address = address.parse(url)
        self._name = f"postroom: {program}@{socket.gethostname()}"
        self._publisher = RabbitMQPublisher(
            "postroom-publisher", lambda loop: Sender(loop, lambda: self._connect("publisher"))
        )
        self._requests = RabbitMQRequests(lambda: self._connect("requests"))
        self._control = ControlThread(self._connect)
        self._reader = CarefulReader(self._control.connection, self._has_delivery_limit)
        self._shared_reading = SharedReading(self._control.connection, self._reader)
        self._declared: set[str] = set()
        """The names whose declarations have been verified."""
        self._adopted: dict[str, str | None] = {}
        """The forms of the queues that were adopted. They outlast connections: see ``topology.declare_queue``."""
        self._management: Management | None = None
        self._ask_management_after = 0.0  # by the monotonic clock
        self._ask_workers_after: dict[object, float] = {}  # likewise, for each function that asks them
        self._unchecked_hazards: list[str] = []
        self._last_management_error = ""  # the last logged error; empty once the API answers again
        if management is not None:
            self._management = api.Management(management, self._address, url, secrets)

    def declare(self, queue: str, keys: bool = False) -> None:
        self._request(control.declare, queue, keys, self._declared)

    def publish(self, queue: str, messages: Sequence[Message], delay: float, timeout: float) -> None:
        self._publisher.publish(queue, messages, delay, timeout)
        if superseding := [message for message in messages if supersedes(message.headers)]:
            self._delete_superseded(queue, superseding)

    @contextmanager
    def publishing_together(self) -> Iterator[None]:
        """Reads the delayed events only once for all that are superseded. Consumers drop those meanwhile."""
        superseding: dict[str, list[Message]] = {}
        token = _superseding.set(superseding)
        try:
            yield
        finally:
            _superseding.reset(token)
            for queue, messages in superseding.items():
                self._keep_latest(queue, messages)

    def _delete_superseded(self, queue: str, messages: Sequence[Message]) -> None:
        """Deletes the other events with the ids of these. They are published first, so that a failure loses none."""
        try:
            for message in messages:
                self._delete_on_arrival(queue, message.id, math.nextafter(message.published, 0))
            if (superseding := _superseding.get()) is None:
                self._keep_latest(queue, messages)
            else:
                superseding.setdefault(queue, []).extend(messages)
        except BrokerError as error:
            text = f"{queue} {messages[0].id} is enqueued, but the job that it replaces may run too: {error}"
            if isinstance(error, Unsupported):  # An outbox must not send the events again, because that cannot help.
                raise PublishError(text) from error
            raise PublishUnknown(f"{text}; reschedule it again", [message.id for message in messages]) from error

    def _keep_latest(self, queue: str, new: Sequence[Message]) -> None:
        """Deletes the delayed events with the ids of ``new``, except the one of each id that was published last. Each
        of several concurrent callers has published its events before, so the last one to read sees them all."""
        latest = {event.id: event.published for event in sorted(new, key=lambda event: event.published)}
        kept = self._delete_earlier(queue, latest).kept
        if overtaken := {event_id: max(times) for event_id, times in kept.items() if min(times) < max(times)}:
            self._delete_earlier(queue, overtaken)

    def _delete_earlier(self, queue: str, times: Mapping[str, float]) -> LookupResult:
        """Deletes the delayed events with these ids that were published before their id's time."""
        return self._look_up(IdLookup(queue, {event_id: math.nextafter(end, 0) for event_id, end in times.items()}))

    def _look_up(self, lookup: IdLookup) -> LookupResult:
        return self._control.run(lambda: self._shared_reading.look_up(lookup))

    def request(self, queue: str, message: Message, timeout: float, reply: Future[Reply]) -> None:
        self._requests.request(queue, message, timeout, reply)

    def session(self, loop: asyncio.AbstractEventLoop, listener: Listener, name: str) -> Session:
        reader = CarefulReader(partial(unroutable.temporary, self._connect), self._has_delivery_limit)
        return RabbitMQSession(loop, listener, name, self._connect, reader)

    def newest(self, stream: str) -> Entry:
        return self._request(streams.newest, stream, check_node=streams.has_replica(stream))

    def read_range(self, stream: str, start: int | None, age: float, last: int, take: PageCallback) -> None:
        position = streams.moment(age) if start is None else start
        self._request(streams.read_range, stream, position, last, take, check_node=streams.has_replica(stream))

    def reader(self, stream: str, start: int | None = None, age: float = 0.0) -> StreamReader:
        return streams.RabbitMQStreamReader(stream, streams.moment(age) if start is None else start, self._connect)

    def delete_stream(self, stream: str) -> None:
        self._request(lambda connection: connection.call("queue_delete", queue=stream))

    def has_queue(self, queue: str) -> bool:
        return self._request(deletion.has_queue, queue)

    def has_foreign_queue(self, queue: str) -> bool:
        return self._request(deletion.has_foreign_queue, queue)

    def queues(self) -> list[str]:
        return self._ask_management(lambda management: management.queues()) or []

    def queues_in_use(self, names: Sequence[str]) -> list[str]:
        if listed := self.queues():
            return sorted(set(names).intersection(listed))
        return list(self._inspect(names, control.consumers, names, may_assume=set(names).__contains__))

    def all_figures(self, queues: Sequence[str], age: float = 0.0) -> dict[str, Figures | BrokerError]:
        """Returns each queue's metrics, or its error. They come from the management API's samples if ``age`` allows 5
        seconds, and otherwise over AMQP. Only the samples have ``in_hand`` and ``rate``."""
        samples = self._ask_management(lambda management: management.samples()) or {}
        answers: dict[str, Figures | BrokerError] = {}
        if samples and age >= SAMPLE_INTERVAL:
            paused = self._ask_management(lambda management: management.paused()) or set()
            for queue in queues:
                sampled_figures = control.sampled(samples, queue, paused=queue in paused or ALL_QUEUES in paused)
                if sampled_figures is not None:
                    answers[queue] = sampled_figures
        if unsampled := [queue for queue in queues if queue not in answers]:
            answers |= self._inspect([*unsampled, ALL_QUEUES], control.all_figures, unsampled, self._declared)
        counted = {queue: figures for queue, figures in answers.items() if isinstance(figures, Figures)}
        consumers = {queue: figures.consumers for queue, figures in counted.items()}
        workers = self._count_workers(consumers, age=SAMPLE_INTERVAL if len(unsampled) < len(queues) else 0.0)
        for queue, figures in counted.items():
            answers[queue] = structs.replace(control.with_activity(figures, samples, queue), consumers=workers[queue])
        return {queue: answers[queue] for queue in queues}

    def consumer_counts(self, queues: Sequence[str]) -> dict[str, int]:
        return self._count_workers(self._request(control.consumers, queues))

    def _count_workers(self, consumers: dict[str, int], age: float = 0.0) -> dict[str, int]:
        """Returns the number of workers of each queue, or that of its AMQP ``consumers`` if they cannot be asked."""
        doubtful_counts = {
            queue: count for queue, count in consumers.items() if census.is_doubtful(count, self._address)
        }
        if not doubtful_counts:
            return consumers
        return consumers | (self._ask_workers(census.count_workers, self._address, doubtful_counts, age) or {})

    def ask(self, question: Question, seconds: float, take: AnswerCallback) -> None:
        """Broadcasts a question to the consumers, and passes their answers to ``take`` for up to ``seconds``. Needs
        write permission on ``postroom.control``. Raises MissingQueue if the event's queue does not exist."""
        worker_count = None  # unknown
        if not isinstance(question, ReportQuestion):  # All workers of its queue answer.
            _, consumers = self._request(topology.counts, question.queue)
            if consumers or not self._request(control.has_worker, question.queue):
                worker_count = self._count_workers({question.queue: consumers})[question.queue]
        if worker_count != 0:
            self._request(notices.ask, question, worker_count, seconds, take)

    def delayed(self, age: float = 0.0) -> int:
        if age >= SAMPLE_INTERVAL and (samples := self._ask_management(lambda management: management.samples())):
            return sum(sample.total for name, sample in samples.items() if name.startswith(delays.LADDER))
        return self._inspect([delays.LADDER], delays.count)

    def without_queue(self) -> dict[str, int]:
        return self._request(delayed_events.without_queue, self._reader)

    def peek(self, queue: str, limit: int) -> list[Message]:
        """Returns the first ``limit`` ready events, urgent ones first, without those in shards. Consumers cannot get
        the events during the call, and RabbitMQ counts a redelivery for each."""
        return self._request(ready_events.peek, self._reader, queue, limit)

    def peek_delayed(self, queue: str, limit: int) -> list[tuple[float, Message]]:
        return self._request(delayed_events.delayed, self._reader, [queue])[queue][:limit]

    def read_small_queues(
        self, queues: Sequence[str], state: EventState, limit: int
    ) -> dict[str, list[InspectedEvent]]:
        """Reads only delayed events. All queues share the delay queues, so it reads them whole despite ``limit``."""
        if state is not EventState.DELAYED:
            return {}
        delayed = self._request(delayed_events.delayed, self._reader, queues)
        return {queue: [InspectedEvent(state, event, due) for due, event in delayed[queue]] for queue in queues}

    def unfinished(self, queue: str, event_ids: Sequence[str]) -> UnfinishedEvents:
        return reported_unfinished(self, queue)

    def all_unfinished(
        self, event_ids: Mapping[str, Sequence[str]], figures: Mapping[str, Figures]
    ) -> dict[str, UnfinishedEvents]:
        return all_reported_unfinished(self, {queue: figures[queue] for queue in event_ids})

    def find(self, queue: str, event_id: str) -> InspectedEvent | None:
        """Returns an event if it is delayed or a dead letter, else None. Ready events are not searched."""
        if delayed := self._look_up(IdLookup(queue, {event_id: -math.inf}, returns_kept=True)).last_kept:
            return InspectedEvent(EventState.DELAYED, delayed.message, delayed.seconds)
        has_letters = self._request(readers.count, topology.dead(queue))
        letter = self.dead_letter(queue, event_id) if has_letters else None
        return None if letter is None else InspectedEvent(EventState.DEAD, letter)

    def cancel(
        self,
        queue: str,
        event_id: str,
        running: bool,
        on_deleted: DeletedCallback = ignore_deleted,
        requested_at: float | None = None,
    ) -> CancelOutcome:
        """Deletes a delayed event, or asks the consumers to cancel it. If no consumer has the event, records its id
        so that they delete it on arrival.

        Needs read permission on the delay queues and write permission on ``postroom.control``."""
        if self._delete_one_delayed(queue, event_id, on_deleted, requested_at):
            return CancelOutcome.CANCELLED
        try:
            mode = CancelMode.ANY if running else CancelMode.UNSTARTED
            outcome = self.cancel_in_hand(queue, event_id, mode, requested_at)
        except MissingQueue:
            return CancelOutcome.TOO_LATE
        if outcome is not CancelOutcome.UNCONFIRMED:
            return outcome
        self._delete_on_arrival(queue, event_id, requested_at or time_of_day.now())
        return CancelOutcome.MARKED

    def _delete_one_delayed(
        self, queue: str, event_id: str, on_deleted: DeletedCallback, requested_at: float | None
    ) -> bool:
        result = self._look_up(IdLookup(queue, {event_id: requested_at or time_of_day.now()}, only_one=True))
        if result.deleted is not None:
            on_deleted([result.deleted.message])
            return True
        if not result.kept:
            return False
        # The event seems newer than the cancellation, as when its publisher's clock is ahead.
        is_wanted = _reporting(lambda event: event.id == event_id and not overtakes(event, requested_at), on_deleted)
        return (
            self._request(partial(delayed_events.delete_delayed, only_one=True), self._reader, queue, is_wanted) > 0
        )

    def _delete_on_arrival(self, queue: str, event_id: str, requested_at: float) -> None:
        """Has all consumers drop the events with this id that were published until ``requested_at``."""
        body = json.encode(cancelled_events.CancelledEvent(queue, event_id))
        try:
            self.publish(CANCELLED, [Message(new_id(), body, {}, requested_at)], 0, CANCEL_TIMEOUT)
        except PublishError as error:
            raise BrokerError(f"{queue} {event_id} is not cancelled, and may run: {error}") from error
        self._request(notices.publish_cancelled, queue, event_id, requested_at)

    def cancel_many(
        self, queue: str, which: Callable[[Message], bool], on_deleted: DeletedCallback = ignore_deleted
    ) -> int:
        """Deletes the events that ``which`` selects among the delayed ones and the ready ones that ``browse`` shows,
        and returns their number. Unlike ``cancel``, it knows that they have not run meanwhile."""
        which = _reporting(which, on_deleted)
        delayed = self._delete_delayed(queue, which)
        return delayed + self._request(ready_events.delete_ready, self._reader, queue, which)

    def cancel_delayed(self, queue: str, event_id: str, which: Callable[[Message], bool]) -> int:
        return self._delete_delayed(queue, lambda event: event.id == event_id and which(event))

    def _delete_delayed(self, queue: str, which: Callable[[Message], bool]) -> int:
        has_delayed = self._request(delays.count) > 0
        return self._request(delayed_events.delete_delayed, self._reader, queue, which) if has_delayed else 0

    def discard_items(self, queue: str, prefix: str) -> None:
        """Records the prefix like the id of a cancelled event, so that consumers delete the items on arrival."""
        self._delete_on_arrival(queue, prefix, time.time())
        self._discard_held_items(queue, prefix)

    def make_due(self, queue: str, which: Callable[[Message], bool]) -> int:
        return self._request(delayed_events.make_due, self._reader, queue, which)

    def purge(self, queue: str, on_deleted: DeletedCallback = ignore_deleted) -> int:
        deleted_count = 0
        for _ in range(PURGE_PASSES):
            try:
                delayed_count = self._delete_delayed(queue, _reporting(lambda event: True, on_deleted))
            except (Unsupported, NotPermitted, readers.QueueLocked) as error:
                deleted_count += self._request(control.purge, queue, on_deleted)
                raise IncompletePurge(queue, deleted_count, f"its delayed jobs cannot be deleted: {error}") from error
            deleted_count += delayed_count + self._request(control.purge, queue, on_deleted)
            if not delayed_count:
                return deleted_count
        raise IncompletePurge(queue, deleted_count, "delayed jobs keep arriving: stop their source, and purge again")

    def purge_dead(self, queue: str) -> int:
        return self._request(dead_letters.purge, queue)

    def delete_queue(self, queue: str) -> bool:
        return self._request(deletion.delete_queue, queue)

    def set_paused(self, queue: str, paused: bool) -> None:
        self._request(notices.set_paused, queue, paused)

    def is_paused(self, queue: str) -> bool:
        return bool(self._inspect([queue], notices.is_paused, queue))

    def sweep_dead(self, queue: str, judge: Callable[[Message], SweepAction]) -> dict[SweepAction, int]:
        """Keeps, requeues or drops each dead letter as ``judge`` decides, and returns the number for each action.
        Raises BrokerError if another program keeps reading the same letters."""
        return self._request(dead_letters.sweep, self._reader, queue, judge)

    def risk_of_sweeping(self, queue: str) -> str | None:
        return self._control.run(lambda: self._reader.risk(topology.dead(queue)))

    def move_out(self, queue: str, receive: MoveCallback) -> None:
        self._request(control.move_out, self._connect, self._reader, queue, receive)

    def add_dead(self, queue: str, letters: Sequence[Message]) -> None:
        self._request(dead_letters.add_dead, queue, letters)

    def diagnose(self, declared: Sequence[str] = ()) -> Generator[Finding, None, bool]:
        yield from diagnose.hosts(self._address)
        names = sorted({*declared, *self.queues()})
        forms: dict[str, str] = {}
        with suppress(BrokerError):  # the doctor's next questions will say why
            self._request(diagnose.adopted_queues, names, forms)
        yield from diagnose.declarations(self._management, list(forms))
        yield from map(diagnose.weaker_promises, forms, forms.values(), strict=False)
        yield from diagnose.leaders(names, self._request)
        return True

    def hazards(self) -> list[Problem]:
        unchecked: list[str] = []
        problems = [
            *(self._ask_management(policies.hazards) or []),
            *self._inspect([delays.LADDER], diagnose.hazards, unchecked),
        ]
        self._unchecked_hazards = unchecked
        return problems

    def unchecked_hazards(self) -> list[str]:
        return self._unchecked_hazards

    def risks(self) -> Iterator[tuple[str, Finding]]:
        return diagnose.risks(self._address)

    def close(self) -> None:
        self._publisher.close()
        self._requests.close()
        self._control.close()

    def _has_delivery_limit(self, name: str) -> bool | None:
        return self._ask_management(lambda management: management.has_delivery_limit(name))

    def _ask_management[T](self, ask: Callable[[Management], T]) -> T | None:
        """Returns the result of calling ``ask`` with the management API, or None if the API is not configured or
        fails. A failure is logged, and the API is then not tried for ``MANAGEMENT_RETRY_DELAY`` seconds."""
        if self._management is None or time.monotonic() < self._ask_management_after:
            return None
        try:
            answer = ask(self._management)
        except BrokerError as error:
            self._ask_management_after = time.monotonic() + MANAGEMENT_RETRY_DELAY
            if str(error) != self._last_management_error:
                self._last_management_error = str(error)
                _management_log.warning(
                    "%s. Jobs are not affected, but queue statistics are less complete until the management API "
                    "works again",
                    error,
                )
            return None
        if self._last_management_error:
            self._last_management_error = ""
            _management_log.info("RabbitMQ's management API at %s answers again", self._management.url)
        return answer

    def _request[T, *Ts](
        self,
        work: Callable[[AMQPConnection, *Ts], Awaitable[T]],
        *arguments: *Ts,
        check_node: NodeCheck | None = None,
    ) -> T:
        """Returns the result of ``work``, which gets a connection of its own and the ``arguments``."""

        async def with_connection() -> T:
            async with self._control.connection(check_node) as connection:
                return await work(connection, *arguments)

        return self._control.run(with_connection)

    def _inspect[T, *Ts](
        self,
        queues: Sequence[str],
        work: Callable[[AMQPConnection, *Ts], Awaitable[T]],
        *arguments: *Ts,
        may_assume: Callable[[str], bool] = absences.is_optional,
    ) -> T:
        """Like ``_request``, but does not ask RabbitMQ for the parts of ``queues`` that a worker knows to be missing.
        ``may_assume`` selects those parts by their names."""
        lookup = absences.Lookup(new_id(), list(queues))
        missing = self._ask_workers(absences.look_up, lookup)
        if missing is None:
            return self._request(work, *arguments)

        def select(resources: set[Resource]) -> set[Resource]:
            return {(kind, name) for kind, name in resources if kind == absences.CONFLICT or may_assume(name)}

        async def work_quietly(connection: AMQPConnection) -> T:
            connection.assumed_missing = select(missing)
            result = await work(connection, *arguments)
            await absences.report(connection, lookup, select(connection.found_missing))
            return result

        return self._request(work_quietly)

    def _ask_workers[T, *Ts](self, ask: Callable[[AMQPConnection, *Ts], Awaitable[T]], *arguments: *Ts) -> T | None:
        """Like ``_request``, for a broadcast that is not essential. Returns None if it fails, or has just failed."""

        async def try_asking(connection: AMQPConnection) -> T | None:
            try:
                return await ask(connection, *arguments)
            except BrokerError:
                self._ask_workers_after[ask] = time.monotonic() + BROADCAST_RETRY_DELAY
                return None

        if time.monotonic() < self._ask_workers_after.get(ask, 0.0):
            return None
        return self._request(try_asking)

    async def _connect(self, role: str, check_node: NodeCheck | None = None) -> AMQPConnection:
        password = address.current_password(self._url, self._secrets)
        connection = await connect(self._address, password, f"{self._name} {role}", check_node)
        connection.adopted = self._adopted
        return connection


def _reporting(which: Callable[[Message], bool], on_deleted: DeletedCallback) -> Callable[[Message], bool]:
    """Wraps the predicate ``which``, so that each event that it selects is also passed to ``on_deleted``."""

    def select(event: Message) -> bool:
        is_selected = which(event)
        if is_selected:
            on_deleted([event])
        return is_selected

    return select
