"""Forwards the calls that wait under a name which no worker serves: a job's former name, or the name of a job whose
queue is shared.

A delayed call is forwarded when it is due, and a dead letter when it has been requeued. The calls are taken through a
session, so two workers never forward the same one, and a crash loses none.
"""

import asyncio
import logging
import time
from collections import defaultdict
from collections.abc import Callable, Generator
from contextlib import closing, suppress
from functools import partial
from typing import Final

from msgspec import structs

from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers, Message
from postroom.base.wire.tick_ids import due_of, is_tick_id, tick_id
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import Figures
from postroom.brokers.questions import Answer, Question
from postroom.brokers.session import Delivery, Listener
from postroom.core.queues.assign import Assignment
from postroom.core.queues.former_names import Address, find_successor, former_queues
from postroom.core.runtime.runtime import current, new_broker, settings
from postroom.core.runtime.tenant import has_schemas
from postroom.errors import job_is_on

log = logging.getLogger("postroom")

BATCH_SIZE: Final = 500
DELIVERY_TIMEOUT: Final = 2.0
PROBE_INTERVAL: Final = 60.0
"""Seconds between two looks for the names of shared jobs, at a broker that may have to be asked for each name."""

_KEY_HEADERS: Final = (h.KEY, h.ORDER_BY, h.FAIR_KEY, h.FAIR_BY, h.LIMIT_KEY, h.LIMIT_BY, h.UNIQUE_BY, h.UNIQUE_KEY)

Redirect = Callable[[Message], tuple[str, Message] | None]
"""Returns an event's new queue and its form there, or None if it stays."""


class StrayCalls:
    """Looks for such calls on behalf of one process, and logs once about each name."""

    def __init__(self) -> None:
        self._next_probe = 0.0
        self._logged: set[str] = set()
        self._has_copied_controls = False

    def forward(self) -> Generator[None]:
        """Forwards the calls that are due, one batch in each step. Raises BrokerError and PublishError."""
        is_probing = time.monotonic() >= self._next_probe
        shared_queues = _shared_queues_by_job() if is_probing else {}
        sources = {*former_queues(), *shared_queues}
        if not sources and self._has_copied_controls:
            return
        with closing(new_broker(settings().broker, settings().secrets)) as broker:
            if is_probing and not broker.lists_queues:
                self._next_probe = time.monotonic() + PROBE_INTERVAL
            if not self._has_copied_controls:
                _copy_controls(broker)
                self._has_copied_controls = True
            for source in unserved_queues(broker, sources):
                yield from self._forward_queue(broker, source, shared_queues.get(source, []))

    def _forward_queue(self, broker: Broker, source: str, shared_queues: list[str]) -> Generator[None]:
        redirect = partial(self._redirect, source)
        while unserved_queues(broker, {source}):
            if not _is_renamed(source) and not _has_forwardable_call(broker, source):
                self._log_once(
                    logging.WARNING,
                    f"calls wait in the queue {source!r}, which has no worker{job_is_on(source, shared_queues)}. "
                    "They are not forwarded, because their order would be lost, or no single job claims them with "
                    "formerly. To run them, declare their job as it was until they have ended",
                )
                return
            if not asyncio.run(_forward_batch(broker, source, redirect)):
                return
            yield

    def _redirect(self, source: str, message: Message) -> tuple[str, Message] | None:
        successor = _successor_of(source, message)
        if successor is None:
            return None
        route = successor.route
        if source == route.job and _is_sent_by_name(message):
            self._log_once(
                logging.WARNING,
                f"calls that were sent to {source!r} are forwarded to its queue {route.name!r}. They start sooner if "
                f"the sender names that queue, as a stub does with @job(remote=True, queue={route.name!r})",
            )
        else:
            self._log_once(logging.INFO, f"the calls of {route.label} that wait in {source} move to {route.name}")
        return route.name, readdressed(source, message, successor)

    def _log_once(self, level: int, text: str) -> None:
        if text not in self._logged:
            self._logged.add(text)
            log.log(level, "%s", text)


def _is_renamed(queue: str) -> bool:
    """Returns whether ``formerly`` claims every event of the queue."""
    return Address(queue) in current().registry.successors


def _has_forwardable_call(broker: Broker, source: str) -> bool:
    """Returns False if the queue's first calls must all stay. RabbitMQ shows none that have a key."""
    first_calls = broker.peek(source, BATCH_SIZE)
    return not first_calls or any(_successor_of(source, call) is not None for call in first_calls)


def _successor_of(source: str, message: Message) -> Assignment | None:
    if is_tick_id(message.id) and h.NAME not in message.headers and not _is_renamed(source):
        return None  # A job on a shared queue has no schedule, so this is another job of the same name.
    return find_successor(source, message.headers)


def readdressed(source: str, message: Message, successor: Assignment) -> Message:
    """Returns the copy of a call that goes from the queue ``source`` to its job's present queue. It keeps its keys,
    which a consumer treats as after a change of the queue's options."""
    route = successor.route
    name = h.name_of(message.headers)
    former = Address(source, name) if Address(source, name) in current().registry.successors else Address(source)
    headers = dict(message.headers) if route.has_keys else _without_keys(message.headers)
    headers.pop(h.COST, None)  # The other queue may count something else.
    if route.job:
        headers[h.NAME] = route.job
    elif former.job:
        del headers[h.NAME]
    due = due_of(source, message.id)
    if due is not None:  # While old and new workers run, both publish this tick.
        return Message(tick_id(route.name, due), message.body, headers, message.published)
    # A flow knows its step by the id, which is the same in every queue.
    event_id = message.id if h.STEP in headers else Address.of(route).id_from(former, message.id)
    if event_id != message.id and not _is_sent_by_name(message):
        headers.setdefault(h.FIRST_ID, message.id)
    return Message(event_id, message.body, headers, message.published)


def _copy_controls(broker: Broker) -> None:
    """Gives each renamed queue the limits and the paused keys that were set at run time under its former name. A
    later change under the present name stays."""
    if broker.controls is None:
        return
    for address, successor in list(current().registry.successors.items()):
        if address.job or successor.route.job:
            continue  # The controls of a shared queue belong to all its jobs.
        after = ("", "")
        while controls := broker.controls.of_queue(address.queue, BATCH_SIZE, after):
            broker.controls.change([structs.replace(control, queue=successor.route.name) for control in controls])
            after = (controls[-1].key, controls[-1].setting)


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
    """Returns False if the event shows that its queue has had a handler, or if somebody awaits its result."""
    has_own_handler = h.CALL in message.headers or h.GENERATION in message.headers
    return not has_own_handler and not h.awaits_result(message.headers)


def _without_keys(headers: Headers) -> Headers:
    return {name: value for name, value in headers.items() if name not in _KEY_HEADERS}


def forward_events(broker: Broker, source: str, target: str) -> int:
    """Moves a batch of due events to another queue, without their keys, and returns their number. Raises BrokerError
    and PublishError."""

    def redirect(message: Message) -> tuple[str, Message]:
        return target, Message(message.id, message.body, _without_keys(message.headers), message.published)

    return asyncio.run(_forward_batch(broker, source, redirect))


async def _forward_batch(broker: Broker, source: str, redirect: Redirect) -> int:
    """Forwards the events that are ready, up to BATCH_SIZE. They may come in several parts: RabbitMQ delivers only a
    few with a key, until those are acknowledged."""
    timeout = settings().publish_timeout
    expected = min(broker.figures(source).ready, BATCH_SIZE)
    receiver = _DeliveryCollector()  # type: ignore[abstract]  # The other callbacks are meant to do nothing.
    session = broker.session(asyncio.get_running_loop(), receiver, f"forwarder of {source}")
    try:
        await asyncio.wait_for(session.open(), timeout)
        session.subscribe(source, BATCH_SIZE)
        count = 0
        is_last = False
        while not is_last:
            deliveries = await receiver.take(session.takeover_time + DELIVERY_TIMEOUT)
            batches: defaultdict[str, list[tuple[Delivery, Message]]] = defaultdict(list)
            staying = []
            for delivery in deliveries:
                if (redirected := redirect(delivery.message)) is None:
                    staying.append(delivery)
                else:
                    target, call = redirected
                    batches[target].append((delivery, call))
            count += len(deliveries) - len(staying)
            is_last = count >= expected or not deliveries or bool(staying)
            if is_last:
                session.unsubscribe(source)
            if staying:
                session.give_back(staying)
            for target, batch in batches.items():
                await asyncio.to_thread(broker.publish, target, [call for _, call in batch], 0, timeout)
                session.ack([delivery for delivery, _ in batch])
        return count
    finally:
        await session.close()


class _DeliveryCollector(Listener):
    """Collects a session's deliveries."""

    def __init__(self) -> None:
        self._deliveries: list[Delivery] = []
        self._has_deliveries = asyncio.Event()

    async def take(self, timeout: float) -> list[Delivery]:
        """Waits for deliveries, and returns those that are new. None come if another worker has taken the events."""
        with suppress(TimeoutError):
            await asyncio.wait_for(self._has_deliveries.wait(), timeout)
        self._has_deliveries.clear()
        deliveries = self._deliveries
        self._deliveries = []
        return deliveries

    def on_deliveries(self, deliveries: list[Delivery]) -> None:
        self._deliveries += deliveries
        self._has_deliveries.set()

    def on_disconnect(self, why: str) -> None:
        self._deliveries.clear()

    def has_schemas(self, queue: str) -> bool:
        return has_schemas()

    def on_question(self, question: Question) -> Answer:
        return None
