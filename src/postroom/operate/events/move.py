"""Moves events to another broker, after an application has changed its broker."""

import math
import time
from collections.abc import Callable, Iterator
from typing import Final

from msgspec import Struct

from postroom.base.wire.headers import REPLY_TO, without_request
from postroom.base.wire.message import Message
from postroom.base.wire.reserved_names import SCHEDULES
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import Figures, MissingQueue
from postroom.brokers.lines.closures import held_keys
from postroom.core.queues import registry
from postroom.errors import PostroomError
from postroom.extensions.results.outcomes import stores_outcomes
from postroom.extensions.results.results import find_results, require_results
from postroom.operate.limits import PAGE_SIZE, paused_keys
from postroom.operate.queue_names import known_queues

JUST_ENDED: Final = 2.0
"""Seconds in which a broker may still count a consumer that has just ended."""


class MovedEvents(Struct):
    """How many events and dead letters of a queue were moved, and of how many events the steps and results."""

    queue: str
    events: int = 0
    letters: int = 0
    results: int = 0
    controls: int = 0
    left_behind: list[str] = []


def move_events(
    old: Broker, new: Broker, queues: list[str], timeout: float, progress: Callable[[int], None]
) -> Iterator[MovedEvents]:
    """Moves waiting events, delayed events and dead letters of ``queues``, or of all known queues, with what flows
    remember and what events have returned. Yields the result for each queue. Ids, headers and attempts stay.

    An event is deleted from ``old`` after ``new`` has confirmed it. You can interrupt this and run it again: then up
    to 500 events may be in ``new`` twice, with the same id. ``timeout``: seconds for each publish. ``progress`` gets
    the number of events moved so far. Raises PostroomError if a queue of ``old`` still has consumers.
    """
    names = queues or known_queues(old)
    if not names:
        raise PostroomError(f"{old.url} cannot list its queues: name them, or the application with --app")
    with_keys = {queue.name for queue in registry.queues() if queue.has_keys}
    _refuse_lost_pauses(old, new, names)
    total = 0
    for name in names:
        try:
            figures = old.figures(name)
        except MissingQueue:
            continue
        _wait_for_consumers(old, name, figures)
        moved = MovedEvents(name, results=_move_results(old, new, name))

        def receive(messages: list[Message], delay: float, dead: bool, moved: MovedEvents = moved) -> None:
            nonlocal total
            for each in messages:
                if REPLY_TO in each.headers:  # a reply cannot pass through another broker
                    each.headers = without_request(each.headers)
            if dead:
                new.add_dead(moved.queue, messages)
                moved.letters += len(messages)
            else:
                new.publish(moved.queue, messages, delay, timeout)
                moved.events += len(messages)
            total += len(messages)
            progress(total)

        new.declare(name, name in with_keys)
        if figures.paused:
            new.pause(name)
        _copy_controls(old, new, moved)
        old.move_out(name, receive)
        if _wait_for_consumers(old, name, old.figures(name)).ready:  # a reader may have hidden them
            old.move_out(name, receive)
        yield moved


def _refuse_lost_pauses(old: Broker, new: Broker, queues: list[str]) -> None:
    if old.controls is None or new.controls is not None:
        return
    for queue in old.controls.queues():
        if queue in queues and paused_keys(old.controls, queue):
            raise PostroomError(
                f"queue {queue!r} has paused keys, whose jobs would start on RabbitMQ: resume these keys first; "
                f"postroom limits {queue} --broker URL lists them"
            )


def _copy_controls(old: Broker, new: Broker, moved: MovedEvents) -> None:
    """Copies the limits and pauses that were set at run time. Later changes in ``new`` stay."""
    if old.controls is None:
        return
    queue, now = moved.queue, old.controls.now()
    if held_keys(old.controls, queue, now) or now < old.controls.queue_closed_until(queue) < math.inf:
        moved.left_behind.append("its holds are not moved, so the held jobs may start now")
    after = ("", "")
    while controls := old.controls.of_queue(queue, PAGE_SIZE, after):
        if new.controls is None:
            moved.left_behind.append("RabbitMQ cannot keep its changed limits, so the declared ones apply")
            return
        new.controls.change(controls)
        moved.controls += len(controls)
        after = controls[-1].key, controls[-1].setting


def _wait_for_consumers(old: Broker, queue: str, figures: Figures) -> Figures:
    """Waits up to ``JUST_ENDED`` seconds until the queue has no consumers, and returns its figures. ``figures`` are
    the latest known ones. Raises PostroomError if consumers remain."""
    until = time.monotonic() + JUST_ENDED
    while figures.consumers and time.monotonic() < until:
        time.sleep(0.1)
        figures = old.figures(queue)
    if figures.consumers:
        raise PostroomError(f"workers still serve {queue!r} from {old.url}: stop them, then run this again")
    return figures


def _move_results(old: Broker, new: Broker, queue: str) -> int:
    """Copies a queue's results and checkpoints to ``new``, and returns for how many events. Deletes the originals
    unless they are in the application's database. Call it before moving the events, or a flow would start over."""
    has_rows = stores_outcomes(queue) or queue == SCHEDULES
    if old.results is None and (new.results is None or not has_rows):
        return 0  # they stay in the application's database, or it may have no table for them
    stored = find_results(old, queue)
    if stored is None or not stored.has_any():
        return 0
    number = 0
    for event in stored.copy_to(require_results(new, queue)):
        number += 1
        if old.results is not None:  # the application's database also says what run.once has done
            stored.forget(event)
    return number
