"""A consumer that tests read synchronously: a session and its listener on an asyncio loop in a thread of its own."""

import asyncio
import threading
import time
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, TypeVar

from postroom.base.policy.key_rules import KeyRules, Throttle
from postroom.base.policy.report import ConsumerReport, HeldEventReport, KeyBacklog
from postroom.base.wire.message import Headers
from postroom.base.wire.reply import Reply
from postroom.brokers.base import Broker
from postroom.brokers.memory import MemorySession
from postroom.brokers.questions import Answer, Question, ReportQuestion
from postroom.brokers.session import Delivery, KeyDemand, Session
from testbed.waiting import TIMEOUT

T = TypeVar("T")


class Consumer:
    """A synchronous wrapper around a session, which records the calls to the session's listener."""

    def __init__(self, broker: Broker, name: str = "conformance") -> None:
        self._changed = threading.Condition()
        self._deliveries: list[Delivery] = []
        self._disconnect_reasons: list[str] = []
        self._reconnect_count = 0
        self.rewinds = 0
        self.reports: list[ConsumerReport] = []  # The answer to a request for reports.
        self.cancelled: list[tuple[str, str, str]] = []
        self.questions: list[Question] = []
        self.answers: dict[tuple[str, str], bool | HeldEventReport] = {}  # The keys are a queue and an event's id.
        self._paused_queues: list[str] = []
        self._resumed_queues: list[str] = []
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name=name, daemon=True)
        self._thread.start()
        self._is_open = True
        self._session: Session = self._run(self._open_session(broker, name))

    def subscribe(self, queue: str, prefetch: int, beyond: int = 0) -> None:
        self._call(lambda: self._session.subscribe(queue, prefetch, beyond=beyond))

    def subscribe_ordered(self, queue: str, prefetch: int) -> None:
        self._call(
            lambda: self._session.subscribe(
                queue, prefetch, KeyDemand(KeyRules(ordered=True), prefetch, prefetch, is_strict=True)
            )
        )

    def subscribe_limited(self, queue: str, prefetch: int) -> None:
        self.subscribe_keyed(queue, prefetch, KeyRules(Throttle(at_once=1, by_key=True)), followers=prefetch)

    def subscribe_keyed(self, queue: str, prefetch: int, rules: KeyRules, followers: int = 0) -> None:
        self._call(
            lambda: self._session.subscribe(queue, prefetch, KeyDemand(rules, prefetch, followers, is_strict=True))
        )

    def key_backlog(self, queue: str) -> KeyBacklog:
        return self._call(lambda: self._session.key_backlog(queue)) or KeyBacklog()

    def resubscribe(self, queue: str) -> None:
        self._call(lambda: self._session.resubscribe(queue))

    def owed(self, queue: str) -> int:
        return self._run(self._session.owed(queue))

    def shared(self, queue: str) -> bool:
        return self._run(self._session.shared(queue))

    def unsubscribe(self, queue: str) -> None:
        self._call(lambda: self._session.unsubscribe(queue))

    def take(self, queue: str, count: int, prefetch: int = 0, timeout: float = TIMEOUT) -> list[Delivery]:
        """Subscribes to the queue and returns ``count`` deliveries. The prefetch defaults to ``count``."""
        self.subscribe(queue, prefetch or count)
        return self.next(queue, count, timeout)

    def next(self, queue: str, count: int, timeout: float = TIMEOUT) -> list[Delivery]:
        """Waits for the next ``count`` deliveries of a subscribed queue, and returns them."""

        def has_enough() -> bool:
            return sum(delivery.queue == queue for delivery in self._deliveries) >= count

        with self._changed:
            if not self._changed.wait_for(has_enough, timeout):
                ids = [delivery.message.id for delivery in self._deliveries]
                raise AssertionError(f"not {count} deliveries of {queue} within {timeout} s, only {ids}")
            deliveries = [delivery for delivery in self._deliveries if delivery.queue == queue][:count]
            taken_ids = {id(delivery) for delivery in deliveries}
            self._deliveries = [delivery for delivery in self._deliveries if id(delivery) not in taken_ids]
        return deliveries

    def rest(self) -> list[Delivery]:
        """Removes and returns the remaining deliveries, without waiting for more."""
        self._call(lambda: None)  # The loop first runs the callbacks that the session has already scheduled.
        with self._changed:
            deliveries, self._deliveries = self._deliveries, []
        return deliveries

    def ack(self, deliveries: Sequence[Delivery]) -> None:
        self._call(lambda: self._session.ack(deliveries))

    def give_back(self, deliveries: Sequence[Delivery]) -> None:
        self._call(lambda: self._session.give_back(deliveries))

    def give_back_in_parts(self, *parts: Sequence[Delivery]) -> None:
        """Gives each part back with a call of its own, all in one iteration of the event loop."""
        self._call(lambda: [self._session.give_back(part) for part in parts])

    def note(self, delivery: Delivery, headers: Headers) -> bool:
        return self._run(self._call(lambda: self._session.note(delivery, headers)))

    def note_and_give_back(self, delivery: Delivery, headers: Headers) -> bool:
        """Gives the event back before the note is awaited, as a consumer may when its key moves."""

        async def run() -> bool:
            pending_note = self._session.note(delivery, headers)
            self._session.give_back([delivery])
            return await pending_note

        return self._run(run())

    def reschedule(self, delivery: Delivery, headers: Headers, delay: float) -> bool:
        return self._run(self._session.reschedule(delivery, headers, delay))

    def note_starts(self, deliveries: Sequence[Delivery]) -> bool:
        return self._run(self._session.note_starts(deliveries))

    def put_back(self, delivery: Delivery, headers: Headers) -> bool:
        return self._run(self._session.put_back(delivery, headers))

    def bury(self, delivery: Delivery, headers: Headers) -> bool:
        return self._run(self._session.bury(delivery, headers))

    def bury_all(self, deliveries: Sequence[Delivery], headers: Headers) -> None:
        """Buries the deliveries concurrently."""

        async def run() -> list[bool]:
            return await asyncio.gather(*(self._session.bury(delivery, headers) for delivery in deliveries))

        assert all(self._run(run()))

    def wait_paused(self, queue: str, times: int = 1) -> None:
        """Waits until the session has reported a pause of the queue ``times`` times."""
        self._wait(lambda: self._paused_queues.count(queue) >= times, f"a pause of {queue}")

    def wait_resumed(self, queue: str, times: int = 1) -> None:
        self._wait(lambda: self._resumed_queues.count(queue) >= times, f"the resumption of {queue}")

    def wait_lost(self, times: int = 1) -> str:
        """Waits until the session has disconnected ``times`` times, and returns the latest reason."""
        self._wait(lambda: len(self._disconnect_reasons) >= times, "a disconnect")
        return self._disconnect_reasons[-1]

    def wait_regained(self, times: int = 1) -> None:
        self._wait(lambda: self._reconnect_count >= times, "a reconnect")

    def hold(self, delivery: Delivery, seconds: float) -> None:
        self._call(lambda: self._session.hold(delivery, seconds))

    def reply(self, delivery: Delivery, reply: Reply) -> None:
        self._run(self._session.reply(delivery, reply))

    def close(self) -> None:
        if self._is_open:
            self._is_open = False
            started_at = time.monotonic()
            self._run(self._session.close())
            assert time.monotonic() - started_at < 30, "Session.close() has a limit of 5 s"
            self._stop()

    def crash(self) -> None:
        """Simulates a crash on the memory broker. Other brokers need a ``RemoteConsumer``."""
        assert isinstance(self._session, MemorySession)
        self._is_open = False
        self._call(self._session.crash)
        self._stop()

    async def _open_session(self, broker: Broker, name: str) -> Session:
        session = broker.session(asyncio.get_running_loop(), _Listener(self), name)
        await session.open()
        return session

    def _run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(TIMEOUT)

    def _call(self, function: Callable[[], T]) -> T:
        async def run() -> T:
            return function()

        return self._run(run())

    def _wait(self, condition: Callable[[], bool], description: str) -> None:
        with self._changed:
            assert self._changed.wait_for(condition, TIMEOUT), (
                f"the session did not report {description} within {TIMEOUT} s"
            )

    def _stop(self) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(TIMEOUT)
        self._loop.close()


class _Listener:
    """A session's listener that records each call in its consumer."""

    def __init__(self, consumer: Consumer) -> None:
        self._consumer = consumer

    def on_deliveries(self, deliveries: list[Delivery]) -> None:
        with self._recording() as consumer:
            consumer._deliveries += deliveries

    def on_disconnect(self, why: str) -> None:
        with self._recording() as consumer:
            consumer._disconnect_reasons.append(why)
            consumer._deliveries.clear()

    def on_lease_extended(self, exclusive_until: float) -> None:
        pass

    def on_database_reset(self) -> None:
        with self._recording() as consumer:
            consumer.rewinds += 1

    async def forward_outboxes(self) -> None:
        pass

    def on_reconnect(self) -> None:
        with self._recording() as consumer:
            consumer._reconnect_count += 1

    def on_subscription_lost(self, queue: str, why: str, outlasted: bool) -> None:
        with self._recording() as consumer:
            consumer._deliveries = [delivery for delivery in consumer._deliveries if delivery.queue != queue]

    def on_pause(self, queue: str) -> None:
        with self._recording() as consumer:
            consumer._paused_queues.append(queue)

    def on_hold(self, queue: str, seconds: float) -> None:
        self.on_pause(queue)

    def on_recall(self, queue: str, which: Callable[[Delivery], bool]) -> None:
        with self._recording() as consumer:
            recalled_deliveries = [
                delivery for delivery in consumer._deliveries if delivery.queue == queue and which(delivery)
            ]
            consumer._deliveries = [
                delivery for delivery in consumer._deliveries if delivery not in recalled_deliveries
            ]
            consumer._session.give_back(recalled_deliveries)

    def has_schemas(self, queue: str) -> bool:
        return False

    def on_question(self, question: Question) -> Answer:
        with self._recording() as consumer:
            if isinstance(question, ReportQuestion):
                return consumer.reports
            consumer.questions.append(question)
            consumer.cancelled.append((question.queue, question.event, question.how))
            return consumer.answers.get((question.queue, question.event))

    def on_resume(self, queue: str) -> None:
        with self._recording() as consumer:
            consumer._resumed_queues.append(queue)

    @contextmanager
    def _recording(self) -> Iterator[Consumer]:
        """Locks the consumer's records and wakes its waiters afterwards. Fails outside the loop's thread."""
        assert threading.current_thread() is self._consumer._thread, "a listener was called outside its loop"
        with self._consumer._changed:
            try:
                yield self._consumer
            finally:
                self._consumer._changed.notify_all()
