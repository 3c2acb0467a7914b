"""Forwards the calls that wait under the name of a job whose queue is shared.

A service that does not import the job publishes to a queue of the job's name, which no worker serves. The calls are
taken through a session, so two workers never forward the same one, and a crash loses none.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Generator
from contextlib import closing, suppress
from functools import partial
from itertools import takewhile
from typing import Final

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message, id_for_job
from postroom.base.wire.tick_ids import is_tick_id
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import Figures
from postroom.brokers.questions import Answer, Question
from postroom.brokers.session import Delivery, Listener
from postroom.core.runtime.runtime import current, new_broker, settings
from postroom.errors import job_is_on

log = logging.getLogger("postroom")

BATCH_SIZE: Final = 500
DELIVERY_TIMEOUT: Final = 2.0
PROBE_INTERVAL: Final = 60.0
"""Seconds between two looks at a broker that cannot list its queues, and may have to be asked for each name."""


class StrayCalls:
    """Looks for such calls on behalf of one process, and warns once about each job."""

    def __init__(self) -> None:
        self._next_look = 0.0
        self._warnings: set[str] = set()

    def forward(self) -> Generator[None]:
        """Forwards the calls that are due, one batch in each step. Raises BrokerError and PublishError."""
        shared_queues = _shared_queues_by_job()
        if not shared_queues or time.monotonic() < self._next_look:
            return
        with closing(new_broker(settings().broker, settings().secrets)) as broker:
            if not broker.lists_queues:
                self._next_look = time.monotonic() + PROBE_INTERVAL
            for job in unserved_queues(broker, set(shared_queues)):
                yield from self._forward_job(broker, job, shared_queues[job])

    def _forward_job(self, broker: Broker, job: str, queues: list[str]) -> Generator[None]:
        while first := broker.peek(job, 1):
            if len(queues) > 1 or not _is_sent_by_name(first[0]):
                self._warn_once(
                    f"calls wait in the queue {job!r}, which has no worker{job_is_on(job, queues)}. To run them, "
                    f'declare a @job("{job}") that enqueues it'
                )
                return
            self._warn_once(
                f"calls that were sent to {job!r} are forwarded to its queue {queues[0]!r}. They start sooner if the "
                f"sender publishes to Queue({queues[0]!r}) with name={job!r}"
            )
            if not forward_events(
                broker, job, queues[0], accept=_is_sent_by_name, convert=partial(_addressed_to, job)
            ):
                return
            yield

    def _warn_once(self, text: str) -> None:
        if text not in self._warnings:
            self._warnings.add(text)
            log.warning("%s", text)


def _shared_queues_by_job() -> dict[str, list[str]]:
    """Returns the shared queues that have a job of each name, unless a queue of that name is declared."""
    registry = current().registry
    queues_by_job: dict[str, list[str]] = {}
    for queue, assignment in list(registry.assignments.items()):
        for job in assignment.jobs:
            if job not in registry.queues:
                queues_by_job.setdefault(job, []).append(queue)
    return queues_by_job


def unserved_queues(broker: Broker, names: set[str]) -> list[str]:
    """Returns those of these queues that have ready events and no consumer, and are not paused."""
    candidates = broker.queues_in_use(sorted(names))
    answers = broker.all_figures(candidates) if candidates else {}
    return [
        name
        for name, figures in answers.items()
        if isinstance(figures, Figures) and figures.ready and not figures.consumers and not figures.paused
    ]


def _is_sent_by_name(message: Message) -> bool:
    """Returns False if the event shows that its queue has a handler in other code, as during a deploy, or if
    somebody awaits its result from there."""
    has_own_handler = h.CALL in message.headers or h.GENERATION in message.headers
    return not has_own_handler and not h.awaits_result(message.headers) and not is_tick_id(message.id)


def _without_keys(message: Message) -> Message:
    """Removes the keys that an event had in its former queue."""
    key_headers = (h.KEY, h.ORDER_BY, h.FAIR_KEY, h.FAIR_BY, h.LIMIT_KEY, h.LIMIT_BY)
    headers = {name: value for name, value in message.headers.items() if name not in key_headers}
    return Message(message.id, message.body, headers, message.published)


def forward_events(
    broker: Broker,
    source: str,
    target: str,
    *,
    accept: Callable[[Message], bool] = lambda message: True,
    convert: Callable[[Message], Message] = _without_keys,
) -> int:
    """Moves a batch of due events to another queue, up to the first that ``accept`` refuses, and returns their
    number. Raises BrokerError and PublishError."""
    return asyncio.run(_forward_batch(broker, source, target, accept, convert))


async def _forward_batch(
    broker: Broker, source: str, target: str, accept: Callable[[Message], bool], convert: Callable[[Message], Message]
) -> int:
    timeout = settings().publish_timeout
    receiver = _DeliveryCollector()  # type: ignore[abstract]  # The other callbacks are meant to do nothing.
    session = broker.session(asyncio.get_running_loop(), receiver, f"forwarder of {source}")
    try:
        await asyncio.wait_for(session.open(), timeout)
        session.subscribe(source, BATCH_SIZE)
        with suppress(TimeoutError):  # Another worker has taken them.
            await asyncio.wait_for(receiver.has_deliveries.wait(), DELIVERY_TIMEOUT)
        session.unsubscribe(source)
        deliveries = list(takewhile(lambda delivery: accept(delivery.message), receiver.deliveries))
        if deliveries:
            calls = [convert(delivery.message) for delivery in deliveries]
            await asyncio.to_thread(broker.publish, target, calls, 0, timeout)
            session.ack(deliveries)
        return len(deliveries)
    finally:
        await session.close()


def _addressed_to(job: str, message: Message) -> Message:
    return Message(id_for_job(job, message.id), message.body, message.headers | {h.NAME: job}, message.published)


class _DeliveryCollector(Listener):
    """Collects a session's deliveries."""

    def __init__(self) -> None:
        self.deliveries: list[Delivery] = []
        self.has_deliveries = asyncio.Event()

    def on_deliveries(self, deliveries: list[Delivery]) -> None:
        self.deliveries += deliveries
        self.has_deliveries.set()

    def on_disconnect(self, why: str) -> None:
        self.deliveries.clear()

    def on_question(self, question: Question) -> Answer:
        return None
