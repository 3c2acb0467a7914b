"""Consumes one event, or one batch, on the calling thread and within its time limit."""

import logging
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from contextvars import copy_context
from typing import Any, TypeVar

from postroom.base.wire.event import Event, event_of, listening_to_done
from postroom.core.runtime.attempt import Attempt
from postroom.core.runtime.extensions import entered

from .failure import asks_for_hold
from .freeing import drop_tracebacks
from .protocol import FINISHED, RUNNING, SENT, Item
from .report import OutcomeReport
from .runner import QueueRunner
from .slot import Slot

log = logging.getLogger("postroom")

T = TypeVar("T")

ItemOrBatch = Item | list[Item]
"""An event, or a batch."""

Opened = tuple[Item, Event, Any]
"""An event of a batch, with its decoded payload."""


def items_of(job: ItemOrBatch) -> list[Item]:
    return job if isinstance(job, list) else [job]


def consume_one(report: OutcomeReport, item: Item, slot: Slot, idle: bool) -> None:
    """Consumes one event on the calling thread, and reports its outcome. ``idle``: no other event waits behind it."""
    runner = report.runner
    runner.compose()
    if runner.around_delivery:
        runner.context.copy().run(_surrounded, _consume_one, report, item, slot, idle)
    else:  # even a "with" that does nothing would take half a microsecond
        runner.context.copy().run(_consume_one, report, item, slot, idle)


def _surrounded(consume: Callable[..., None], report: OutcomeReport, *arguments: Any) -> None:
    with entered(report.runner.around_delivery):
        consume(report, *arguments)


def _consume_one(report: OutcomeReport, item: Item, slot: Slot, idle: bool) -> None:
    if report.runner.has_database:
        slot.begin()
    reply, error = _attempt(slot, item.place, report.runner.run, item, slot.restart)
    report.settle(item, error, reply, slot.started, idle)
    slot.vacate()


def consume_batch(report: OutcomeReport, items: list[Item], slot: Slot) -> None:
    """Consumes a batch on the calling thread, and reports the outcome of each event. A batch that fails is split in
    half and run again, until the failing events are isolated."""
    report.runner.compose()
    report.runner.context.copy().run(_surrounded, _consume_parts, report, items, slot)
    slot.vacate()


def _consume_parts(report: OutcomeReport, items: list[Item], slot: Slot) -> None:
    runner, scoreboard = report.runner, report.scoreboard
    if runner.has_database:
        slot.begin()
    scoreboard.mark_all([item.place for item in items], RUNNING)
    good: list[Opened] = []
    bad = 0
    while (opened := len(good) + bad) < len(items):
        # Decoding runs the application's code too (upgrade, validators), so it has the time limit as well.
        _, error = _attempt(slot, items[opened].place, copy_context().run, _open, runner, items[opened:], good)
        if error is not None and (opened := len(good) + bad) < len(items):
            bad += 1
            report.settle(items[opened], error, None, slot.started, False)
    stack = [good] if good else []
    while stack:
        part = stack.pop()
        attempt = begin_part(report, part, slot.restart)
        with marking_done(report, part):
            _, error = _attempt(slot, part[0][0].place, copy_context().run, runner.call, attempt)
        # The first half is on top, so events keep their order.
        stack += reversed(end_part(report, part, error, slot.started, not stack))


def begin_part(report: OutcomeReport, part: list[Opened], restart_time_limit: Callable[..., None]) -> Attempt:
    """Marks a batch, or a part of one, as running, and returns its attempt."""
    runner = report.runner
    report.scoreboard.mark_all([item.place for item, _, _ in part], RUNNING)
    messages, events, payloads = zip(*part, strict=True)
    return Attempt(runner.name, messages, events, list(payloads), runner.clock, restart_time_limit)


def marking_done(report: OutcomeReport, part: list[Opened]) -> AbstractContextManager[None]:
    """Returns a context manager in which ``Event.done`` marks these events as finished on the scoreboard, which
    survives a crash. It does nothing for a worker with ``once``."""
    if report.runner.options.once:  # a failure rolls back what the worker has done
        return nullcontext()
    places: dict[int, int] = {}  # by the identity of the ``Event``, because a batch may have the same id twice

    def mark(done: Event) -> None:
        if len(places) < len(part):  # most workers never call it
            places.update({id(event): item.place for item, event, _ in part})
        if id(done) in places:
            report.scoreboard.states[places[id(done)]] = FINISHED

    return listening_to_done(mark)


def end_part(
    report: OutcomeReport, part: list[Opened], error: BaseException | None, started: float, idle: bool
) -> list[list[Opened]]:
    """Reports the outcome of a batch, or of a part of one, and returns the parts that must run again. If several
    events have failed together, these are the halves of those that the worker has not marked as done. A ``Retry``
    with ``hold`` applies to them all instead. ``idle`` means that no other event waits."""
    places = [item.place for item, _, _ in part]
    if error is None:
        report.scoreboard.mark_all(places, FINISHED)
        report.done(places, time.monotonic() - started, idle)
        return []
    done = {place for place in places if report.scoreboard.states[place] == FINISHED}
    rest = [each for each in part if each[0].place not in done]
    if rest and (len(part) == 1 or asks_for_hold(error)):
        if done:
            report.done([place for place in places if place in done], time.monotonic() - started, True)
        for item, _, _ in rest:
            report.settle(item, error, None, started, idle)
        return []
    report.scoreboard.mark_all([item.place for item, _, _ in rest], SENT)
    if not rest:
        log.error("a batch of %s has raised after all its events were done", report.runner.name, exc_info=error)
    drop_tracebacks(error)
    if done:
        report.done([place for place in places if place in done], time.monotonic() - started, True)
    return [half for half in (rest[: len(rest) // 2], rest[len(rest) // 2 :]) if half]


def _open(runner: QueueRunner, items: list[Item], good: list[Opened]) -> None:
    """Decodes the events and appends them to ``good``. Raises at the first event that cannot run."""
    for item in items:
        payload = runner.open(item)
        good.append((item, event_of(runner.name, item), payload))


def _attempt(slot: Slot, place: int, act: Callable[..., T], *arguments: Any) -> tuple[T | None, BaseException | None]:
    """Calls ``act`` within the time limit of the event at ``place``. Returns its result and any exception that it
    raised."""
    result: T | None = None
    error: BaseException | None = None
    try:
        try:
            slot.arm(place)
            result = act(*arguments)
        except BaseException as raised:  # noqa: BLE001 - sys.exit in a worker is a failure like any other
            error = raised
        fired = slot.disarm()
        if fired is not None and type(error) is type(fired) and error is not None:
            error.args = fired.args  # only a class can be raised in another thread
    except BaseException as late:  # noqa: BLE001 - a worker may choose the exception of its time limit
        # Raised after the worker had ended, and before disarm.
        error = late
        slot.disarm()
    return result, error
