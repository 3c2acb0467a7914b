"""Opens sessions on RabbitMQ, and records what they deliver."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Any

from postroom.base.wire.message import Message, new_id
from postroom.brokers.rabbitmq.broker import RabbitMQBroker
from postroom.brokers.rabbitmq.session import RabbitMQSession
from postroom.brokers.session import Delivery
from testbed.waiting import TIMEOUT


def message(body: bytes = b"{}", **headers: Any) -> Message:
    return Message(new_id(), body, headers, time.time())


class Recorder:
    """A listener that records its calls, and calls ``act`` with each list of deliveries."""

    def __init__(self) -> None:
        self.deliveries: list[Delivery] = []
        self.events: list[tuple[str, str]] = []
        self.act: Callable[[list[Delivery]], None] = lambda _: None
        self._changed = asyncio.Event()

    def on_deliveries(self, deliveries: list[Delivery]) -> None:
        self.deliveries += deliveries
        self.act(deliveries)
        self._changed.set()

    def on_disconnect(self, why: str) -> None:
        self._record("lost", why)

    async def forward_outboxes(self) -> None: ...

    def on_reconnect(self) -> None:
        self._record("regained", "")

    def on_subscription_lost(self, queue: str, why: str, outlasted: bool) -> None:
        self._record("voided", queue)

    def on_pause(self, queue: str) -> None:
        self._record("paused", queue)

    def on_recall(self, queue: str, which: Callable[[Delivery], bool]) -> None:
        self._record("recalled", queue)

    def has_schemas(self, queue: str) -> bool:
        return False

    def on_question(self, question: object) -> None: ...

    def on_resume(self, queue: str) -> None:
        self._record("resumed", queue)

    def _record(self, kind: str, text: str) -> None:
        self.events.append((kind, text))
        self._changed.set()

    def kinds(self) -> list[str]:
        return [kind for kind, _ in self.events]

    async def until(self, condition: Callable[[], bool], timeout: float = TIMEOUT) -> None:
        async with asyncio.timeout(timeout):
            while not condition():
                self._changed.clear()
                await self._changed.wait()


def consuming(broker: RabbitMQBroker, body: Callable[[RabbitMQSession, Recorder], Awaitable[None]]) -> None:
    """Opens a session, awaits ``body(session, recorder)`` and closes the session."""

    async def run() -> None:
        recorder = Recorder()
        session = broker.session(asyncio.get_running_loop(), recorder, "tester")
        await session.open()
        try:
            await body(session, recorder)  # type: ignore[arg-type]
        finally:
            started_at = time.monotonic()
            await session.close()
            assert time.monotonic() - started_at < 30, "Session.close() has a limit of 5 s"

    asyncio.run(run())
