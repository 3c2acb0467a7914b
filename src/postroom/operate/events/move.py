"""Moves events to another broker, after an application has changed its broker."""

import math
import time
from collections.abc import Callable, Iterator
from typing import Final

from msgspec import Struct

from postroom.base.text.shell import shell_command
from postroom.base.wire.headers import REPLY_TO, without_request
from postroom.base.wire.message import Message
from postroom.base.wire.reserved_names import ALL_QUEUES, SCHEDULES
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import Figures, MissingQueue
from postroom.brokers.lines.closures import held_keys
from postroom.core.queues import registry
from postroom.errors import PostroomError
from postroom.extensions.results.outcomes import stores_outcomes
from postroom.extensions.results.results import find_results, require_results
from postroom.operate.events.move_namespace import move_stored_rows
from postroom.operate.limits import PAGE_SIZE, paused_keys
from postroom.operate.queue_names import known_queues

DISCONNECT_TIMEOUT: Final = 2.0
"""Seconds in which a broker may still count a consumer that has just ended."""
POLL_INTERVAL: Final = 0.1


class MovedEvents(Struct):
    """What was moved of one queue.

    Attributes:
        events: The number of ready and delayed events.
        letters: The number of dead letters.
        results: The number of events whose results or checkpoints were moved.
        controls: The number of limits and pauses that were set at run time.
        left_behind: A sentence for each thing that could not be moved.
    """

    queue: str
    events: int = 0
    letters: int = 0
    results: int = 0
    controls: int = 0
    left_behind: list[str] = []


def move_events(
    source: Broker, target: Broker, queues: list[str], timeout: float, progress: Callable[[int], None]
) -> Iterator[MovedEvents]:
    """Moves waiting events, delayed events and dead letters of ``queues``, or of all known queues, with their
    checkpoints and results. Yields the result for each queue. Ids, headers and attempts stay.

    An event is deleted from ``source`` after ``target`` has confirmed it. You can interrupt this and run it again:
    then up to 500 events may be in ``target`` twice, with the same id. ``timeout`` limits each publish. ``progress``
    gets the number of events moved so far. Raises PostroomError if a queue of ``source`` still has consumers.
    """
    names = queues or known_queues(source)
    if not names:
        raise PostroomError(f"{source.url} cannot list its queues: name them, or the application with --app")
    keyed_queues = {queue.name for queue in registry.queues() if queue.has_keys}
    _refuse_lost_pauses(source, target, names)
    total = 0
    for name in names:
        try:
            figures = source.figures(name)
        except MissingQueue:
            move_stored_rows(source.url, name)  # Its first jobs may still be in the outbox.
            continue
        _wait_for_consumers(source, name, figures)
        move_stored_rows(source.url, name)
        summary = MovedEvents(name, results=_move_results(source, target, name))

        def receive(messages: list[Message], delay: float, dead: bool, summary: MovedEvents = summary) -> None:
            nonlocal total
            for message in messages:
                if REPLY_TO in message.headers:  # a reply cannot pass through another broker
                    message.headers = without_request(message.headers)
            if dead:
                target.add_dead(summary.queue, messages)
                summary.letters += len(messages)
            else:
                target.publish(summary.queue, messages, delay, timeout)
                summary.events += len(messages)
            total += len(messages)
            progress(total)

        target.declare(name, keys=name in keyed_queues)
        for paused_name in filter(source.is_paused, (ALL_QUEUES, name)):
            target.pause(paused_name)
        _copy_controls(source, target, summary)
        source.move_out(name, receive)
        if _wait_for_consumers(source, name, source.figures(name)).ready:  # a reader may have hidden them
            source.move_out(name, receive)
        yield summary


def _refuse_lost_pauses(source: Broker, target: Broker, queues: list[str]) -> None:
    if source.controls is None or target.controls is not None:
        return
    for queue in source.controls.queues():
        if queue in queues and paused_keys(source.controls, queue):
            raise PostroomError(
                f"queue {queue!r} has paused keys, whose jobs would start on RabbitMQ, because it cannot pause a "
                "key. Resume these keys first. To list them, run: "
                + shell_command(t"postroom limits {queue} --broker URL")
            )


def _copy_controls(source: Broker, target: Broker, summary: MovedEvents) -> None:
    """Copies the limits and pauses that were set at run time. Later changes in ``target`` stay."""
    if source.controls is None:
        return
    queue = summary.queue
    now = source.controls.now()
    is_queue_held = now < source.controls.queue_closed_until(queue) < math.inf  # A pause has no end.
    if held_keys(source.controls, queue, now) or is_queue_held:
        summary.left_behind.append(
            "its holds are not moved, so jobs that were held back by Retry with a hold may start now"
        )
    cursor = ("", "")
    while controls := source.controls.of_queue(queue, PAGE_SIZE, cursor):
        if target.controls is None:
            summary.left_behind.append(
                "RabbitMQ cannot keep the limits that were changed with postroom limits, so those in your code apply"
            )
            return
        target.controls.change(controls)
        summary.controls += len(controls)
        cursor = controls[-1].key, controls[-1].setting


def _wait_for_consumers(source: Broker, queue: str, figures: Figures) -> Figures:
    """Waits up to ``DISCONNECT_TIMEOUT`` seconds until the queue has no consumers, and returns its figures.
    ``figures`` are the latest known ones. Raises PostroomError if consumers remain."""
    deadline = time.monotonic() + DISCONNECT_TIMEOUT
    while figures.consumers and time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL)
        figures = source.figures(queue)
    if figures.consumers:
        raise PostroomError(f"workers still serve {queue!r} from {source.url}: stop them, then run this again")
    return figures


def _move_results(source: Broker, target: Broker, queue: str) -> int:
    """Copies a queue's results and checkpoints to ``target``, and returns for how many events. Deletes the originals
    unless they are in the application's database. Call it before moving the events, or a flow would start over."""
    has_rows = stores_outcomes(queue) or queue == SCHEDULES
    if source.results is None and (target.results is None or not has_rows):
        return 0  # they stay in the application's database, or it may have no table for them
    results = find_results(source, queue)
    if results is None or not results.has_any():
        return 0
    count = 0
    for event_id in results.copy_to(require_results(target, queue)):
        count += 1
        if source.results is not None:  # the application's database also says what run.once has done
            results.forget(event_id)
    return count
