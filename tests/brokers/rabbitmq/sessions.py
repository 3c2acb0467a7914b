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
    """A listener that keeps what it is told; ``act`` is called with each list of deliveries."""

    def __init__(self) -> None:
        self.deliveries: list[Delivery] = []
        self.events: list[tuple[str, str]] = []
        self.act: Callable[[list[Delivery]], None] = lambda _: None
        self._news = asyncio.Event()

    def on_deliveries(self, deliveries: list[Delivery]) -> None:
        self.deliveries += deliveries
        self.act(deliveries)
        self._news.set()

    def on_disconnect(self, why: str) -> None:
        self._note("lost", why)

    def on_reconnect(self) -> None:
        self._note("regained", "")

    def on_subscription_lost(self, queue: str, why: str, outlasted: bool) -> None:
        self._note("voided", queue)

    def on_pause(self, queue: str) -> None:
        self._note("paused", queue)

    def on_recall(self, queue: str, which: Callable[[Delivery], bool]) -> None:
        self._note("recalled", queue)

    def on_question(self, question: object) -> None: ...

    def on_resume(self, queue: str) -> None:
        self._note("resumed", queue)

    def _note(self, kind: str, text: str) -> None:
        self.events.append((kind, text))
        self._news.set()

    def kinds(self) -> list[str]:
        return [kind for kind, _ in self.events]

    async def until(self, condition: Callable[[], bool], timeout: float = TIMEOUT) -> None:
        async with asyncio.timeout(timeout):
            while not condition():
                self._news.clear()
                await self._news.wait()


def consuming(broker: RabbitMQBroker, body: Callable[[RabbitMQSession, Recorder], Awaitable[None]]) -> None:
    """Runs ``body`` with an open hold and its listener."""

    async def run() -> None:
        recorder = Recorder()
        hold = broker.session(asyncio.get_running_loop(), recorder, "tester")
        await hold.open()
        try:
            await body(hold, recorder)  # type: ignore[arg-type]
        finally:
            started = time.monotonic()
            await hold.close()
            assert time.monotonic() - started < 30, "Session.close() has a limit of 5 s"

    asyncio.run(run())
