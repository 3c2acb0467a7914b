"""The queues of a test.

A child process of the test cannot reach them, so its publish raises SettingsError. Django's callbacks that
``captureOnCommitCallbacks`` has run do not run again in a drain.
"""

import asyncio
import math
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple, overload

from msgspec import Struct

from postroom.base.settings import TEST_BROKER
from postroom.base.system import time_of_day
from postroom.base.system.durations import DURATION_FORMS, Duration, in_seconds
from postroom.base.wire.codec import parse
from postroom.base.wire.headers import RUNNER, name_of, text
from postroom.base.wire.message import Message
from postroom.base.wire.reserved_names import CONTROLS
from postroom.base.wire.stream import is_stream
from postroom.brokers.base import Broker
from postroom.brokers.memory import MemoryBroker
from postroom.core.queues import registry
from postroom.core.queues.queue import Queue, QueueLike
from postroom.core.runtime.runtime import CHILD_OF_A_TEST, Runtime, current, override, swap
from postroom.errors import NoReply, PostroomError, SettingsError
from postroom.live.outcomes import OUTCOME
from postroom.live.send import EVENTS, LATEST, REVOKED, TO
from postroom.live.token import own_audience

from . import commit_hooks
from .advance import Advance, FaultyAdvance
from .application import handler_context, load_handlers
from .commits import Commits
from .drain import Drain
from .drained import Drained
from .fault_mode import Faults
from .faulty_drain import FaultyDrain
from .lasting_drain import LastingDrain
from .schedules import InlineSchedules
from .transaction import ClassTransaction, TestTransaction
from .workers import InlineWorkers

URL = TEST_BROKER
VARIABLE = "POSTROOM_BROKER"


class LiveEvent(Struct, frozen=True):
    """What ``send_event`` was called with; the payload as browsers get it."""

    payload: Any
    to: list[str]
    key: str | None


class LiveOutcome(Struct, frozen=True):
    """The outcome that ``user`` was sent for an event from their page. ``state``: ``done`` or ``failed``."""

    user: str
    id: str
    state: str
    reason: str


class _PublishedEvent(NamedTuple):
    queue: str
    message: Message


class PostroomFixture:
    """The type of the pytest fixture ``postroom``, as in ``def test_invite(postroom: PostroomFixture)``. It has the
    methods of ``PostroomMixin``. Its queues are empty at the start of a test, and deleted at its end."""

    def __init__(self, broker: MemoryBroker, transaction: TestTransaction | ClassTransaction) -> None:
        self._broker = broker
        self._published: list[_PublishedEvent] = []
        self._live: list[LiveEvent] = []
        self._outcomes: list[LiveOutcome] = []
        self._revoked: list[str] = []
        self._transaction = transaction
        self.commits = Commits(self._commit)
        self._workers = InlineWorkers(
            drain=partial(self.drain, raises=False), drain_eagerly=self._drain_eagerly, commit=self._commit_eagerly
        )
        self._schedules = InlineSchedules(broker)
        self._lasting_drain: LastingDrain | None = None
        self._pid = os.getpid()
        broker.on_request = self.answer
        broker.on_publish = self.record

    @property
    def eager(self) -> bool:
        """Whether a job runs as soon as it is enqueued, or its transaction commits. Its exception is raised there,
        and it is not retried. A test may set this at any time."""
        return self._workers.is_eager

    @eager.setter
    def eager(self, is_eager: bool) -> None:
        if is_eager:
            commit_hooks.install()
        self._workers.is_eager = is_eager

    @overload
    def published[P](self, queue: Queue[P]) -> list[P]: ...
    @overload
    def published(self, queue: QueueLike) -> list[Any]: ...
    def published(self, queue: QueueLike) -> list[Any]:
        """Returns the arguments of each job that this test has enqueued in a queue, in order, as a worker would
        decode them. Jobs that have run are included.

        In Django's TestCase, first does what the commit would do. Other jobs of a transaction count after its
        commit, or after that of their session.

        Args:
            queue: A ``Queue``, its name, a job or a flow. For a job on a shared queue, only its own calls are
                returned. For a task of Django, its calls in all queues are, each with ``args`` and ``kwargs``.

        Raises:
            UnknownQueue: No queue has this name.
        """
        definition: Any = getattr(queue, registry.DEFINITION, None)
        if hasattr(definition, "calls_among"):
            self._commit()
            return list(definition.calls_among((event.queue, event.message.body) for event in self._published))
        route = registry.find_route(queue)
        self._commit()
        messages = [event.message for event in self._published if event.queue == route.name]
        return [route.decode(message) for message in messages if route.job in ("", name_of(message.headers))]

    def live_events(self) -> list[LiveEvent]:
        """Returns this test's live events, in order. First simulates the commit, as ``published`` does.

        Returns:
            Objects with the ``payload`` as browsers get it, the list ``to``, and the ``key``.
        """
        self._commit()
        return list(self._live)

    def outcomes(self) -> list[LiveOutcome]:
        """Returns the outcomes that users were sent for the events that their pages have published, in order. First
        simulates the commit, as ``published`` does.

        Returns:
            Objects with the ``user``, the event's ``id``, the ``state`` (``done`` or ``failed``) and the ``reason``.
        """
        self._commit()
        return list(self._outcomes)

    def revoked(self) -> list[str]:
        """Returns the users, as text, for whom ``revoke`` was called in this test, in order. First simulates the
        commit, as ``published`` does."""
        self._commit()
        return list(self._revoked)

    def drain(self, raises: bool = True, *, timeouts: bool = True) -> Drained:
        """Runs the jobs in this process until none is left.

        JSON, middleware, retries and dead letters work as in production. Delayed and retried jobs run at once, in
        order. Only the steps of async flows have time limits.

        Args:
            raises: Raises the first exception of a job, after the job was rescheduled or has become a dead letter.
                With False, exceptions are only counted. A retry of a Celery task is not raised.
            timeouts: With False, a flow's wait does not time out, so that the test can notify the flow afterwards.

        Returns:
            The numbers of jobs that are ``done``, ``buried`` (dead letters) or ``dropped``, and of those that are
            ``left`` because no function runs their queue, or because their key or flow is paused. ``failed`` and
            ``retried`` (by ``Retry``) count attempts, so one job may count several times.

        Raises:
            PostroomError: Jobs are left after 10,000 runs, or an event loop is running: use ``adrain`` there.
        """
        if asyncio._get_running_loop() is not None:
            raise PostroomError("drain() would block the running event loop: await adrain() instead")
        load_handlers()
        self._commit()
        self.commits.warn_of_held()
        return self._drain(raises=raises, timeouts=timeouts)

    def _drain(
        self, raises: bool, only: str | None = None, timeouts: bool = True, *, is_eager: bool = False
    ) -> Drained:
        commit = self._commit_eagerly if is_eager else self._commit
        drain_class = FaultyDrain if Faults.active else Drain
        with self._workers.draining():
            drain = drain_class(
                self._broker, raises=raises, commit=commit, only=only, timeouts=timeouts, is_eager=is_eager
            )
            return handler_context().run(drain.drain)

    def _drain_eagerly(self) -> None:
        with self._workers.draining():  # An import may enqueue.
            if Faults.active:
                load_handlers()
                self._drain(raises=True, timeouts=False, is_eager=True)
                return
            if self._lasting_drain is None or not self._lasting_drain.can_resume():
                self._end_lasting_drain()
                load_handlers()
                self._lasting_drain = LastingDrain(self._broker, self._commit_eagerly)
            handler_context().run(self._lasting_drain.drain)

    def _end_lasting_drain(self) -> None:
        if self._lasting_drain is not None:
            self._lasting_drain.end()

    async def adrain(self, raises: bool = True, *, timeouts: bool = True) -> Drained:
        """Runs the jobs like ``drain``, for async tests. Async jobs and lifespans run on the caller's event
        loop. Other jobs run on another thread: in Django on the one that has the test's transaction."""
        return await self._workers.call_in_thread(partial(self.drain, raises, timeouts=timeouts))

    def advance(self, duration: Duration, raises: bool = True, *, schedules: bool = True) -> Drained:
        """Moves the time of the queues forward, and runs each job in this process at the time at which it is due.

        That includes delays, retries, debounces, expiry, the sleeps and timeouts of flows, and all schedules. What is
        due later stays in its queue. If the test uses time-machine or freezegun, a job's own clock shows the time at
        which the job runs. The test's clock is unchanged afterwards.

        Args:
            duration: How far to move the clock, such as ``"2h"``. Zero runs only what is due now.
            raises: Raises the first exception of a job, as ``drain`` does. The time then stays at that failure.
            schedules: With False, no schedule starts a run. A job with ``every="1m"`` then does not slow down a test
                that covers weeks.

        Returns:
            The numbers that ``drain`` returns. ``left`` does not count the jobs that are merely due later.

        Raises:
            PostroomError: The duration is negative, 10,000 runs have not finished what is due at one moment, or an
                event loop is running: use ``aadvance`` there.
        """
        if asyncio._get_running_loop() is not None:
            raise PostroomError("advance() would block the running event loop: await aadvance() instead")
        seconds = in_seconds(duration)
        if seconds is None or not 0 <= seconds < math.inf:
            raise PostroomError(f"advance({duration!r:.80}): give {DURATION_FORMS}, zero or more")
        load_handlers()
        self._commit()
        self.commits.warn_of_held()
        active_schedules = self._schedules if schedules else None
        advance_class = FaultyAdvance if Faults.active else Advance
        with self._workers.draining():
            advance = advance_class(self._broker, active_schedules, raises=raises, commit=self._commit)
            return handler_context().run(advance.advance, seconds)

    async def aadvance(self, duration: Duration, raises: bool = True, *, schedules: bool = True) -> Drained:
        """Moves the time like ``advance``, for async tests. The jobs run where ``adrain`` runs them."""
        return await self._workers.call_in_thread(partial(self.advance, duration, raises, schedules=schedules))

    def answer(self, queue: str, identity: str) -> None:
        """Drains ``queue`` now, to answer the tested code's request with the id ``identity``. An exception of the
        handler is the answer. If no handler replies, fails the request with NoReply."""
        load_handlers()
        self._drain(raises=False, only=queue)
        self._broker.pending.fail(
            identity, NoReply(f"the queue {queue!r} has no handler in this test, or it is paused: nobody can reply")
        )

    def record(self, queue: str, messages: Sequence[Message]) -> None:
        """Records published messages for ``published``, ``live_events``, ``outcomes`` or ``revoked``, depending on
        the queue. Leaves out the events that resume a flow, and the revocations of single sessions."""
        if not is_stream(queue):
            self._workers.has_new_jobs = True
        if queue == EVENTS:
            for message in messages:
                payload = parse(message.body)
                to = str(message.headers[TO])
                if isinstance(payload, dict) and OUTCOME in payload:
                    self._outcomes.append(LiveOutcome(to.removeprefix(own_audience("")), **payload[OUTCOME]))
                else:
                    self._live.append(LiveEvent(payload, to.split(), text(message.headers, LATEST) or None))
        elif queue == REVOKED:
            self._revoked += [user for message in messages if isinstance(user := parse(message.body), str)]
        elif queue != CONTROLS:  # the events that resume a flow are Postroom's own
            self._published += [
                _PublishedEvent(queue, message) for message in messages if RUNNER not in message.headers
            ]

    def _close(self) -> None:
        try:
            self.commits.end()
        finally:
            self._end_lasting_drain()
            self._transaction.close()
            del self._broker.on_request, self._broker.on_publish
            self._broker.reset()
            time_of_day.set_earliest(-math.inf)

    def _commit(self) -> None:
        self._transaction.commit()
        self.commits.publish()

    def _commit_eagerly(self) -> None:
        """Publishes what has been committed. The tested code is still running, so this leaves its open sessions and
        its other threads alone."""
        self._transaction.commit_on_this_thread()
        self.commits.publish_committed()


Room = PostroomFixture
"""Its name inside Postroom."""


class _TestRuntime(Runtime):
    """Publishes what is committed before each use of the broker, so that the tested code finds it there."""

    def broker_for(self, messages: Sequence[Message]) -> tuple[Broker, float]:
        if _room is not None:
            if messages and _room._pid != os.getpid():
                raise SettingsError(CHILD_OF_A_TEST)
            _room.commits.publish_watched()
        return super().broker_for(messages)


_room: Room | None = None


def is_room_open() -> bool:
    return _room is not None


def current_room() -> Room:
    """Returns the queues of the current test. Raises PostroomError if it has none."""
    if _room is None:
        raise PostroomError(
            "no test is running that has queues of its own; with unittest, PostroomMixin comes before the TestCase: "
            "class InviteTests(PostroomMixin, TestCase)"
        )
    return _room


@contextmanager
def open_room() -> Iterator[Room]:
    """Replaces the broker by empty queues in memory, also in the environment, and yields their ``Room``. Restores the
    broker and deletes the queues afterwards. Inside another ``open_room``, only yields the same room."""
    global _room
    if _room is not None:
        yield _room
        return
    broker = MemoryBroker(URL)
    broker.reset()
    # In the environment, so that neither a command of the test's nor a child can reach the real one by mistake.
    previous_url = os.environ.get(VARIABLE)
    set_broker(URL)
    _room = room = Room(broker, TestTransaction())
    # Modules that the test imports stay imported, so what they declare and configure is shared with the real runtime.
    real = current()
    swap(
        _TestRuntime(real.configuration, real.registry, real.extensions, broker.clock, _room.commits, _room._workers)
    )
    try:
        yield room
    finally:
        _room = None
        swap(real)
        set_broker(previous_url)
        room._close()


def set_eager(is_eager: bool) -> None:
    """Sets ``eager`` for the running test, if there is one."""
    if _room is not None:
        _room.eager = is_eager


def set_broker(url: str | None) -> None:
    """Names the broker in the environment, and so also for child processes."""
    if url is None:
        del os.environ[VARIABLE]
    else:
        os.environ[VARIABLE] = url
    override(broker=None)  # tells that settings have changed
