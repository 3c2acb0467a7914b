"""Consumes one event, or one batch, on the calling thread and within its time limit."""

import logging
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from contextvars import copy_context
from functools import partial
from typing import Any

from postroom.base.masking import job_secrets
from postroom.base.wire import headers as h
from postroom.base.wire.event import Event, event_of, listening_to_done
from postroom.core.runtime.attempt import Attempt
from postroom.core.runtime.extensions import entered

from .decoding import decode
from .failure import asks_for_hold
from .memory_release import drop_tracebacks
from .protocol import Item
from .report import OutcomeReport
from .runner import QueueRunner
from .scoreboard import FINISHED, RUNNING, SENT
from .slot import Slot

log = logging.getLogger("postroom")


ItemOrBatch = Item | list[Item]
"""An event, or a batch."""

Opened = tuple[Item, Event, Any]
"""An event of a batch, with its decoded payload."""


def items_of(work: ItemOrBatch) -> list[Item]:
    return work if isinstance(work, list) else [work]


def by_schema(runner: QueueRunner, items: list[Item]) -> list[list[Item]]:
    """Splits a batch into one for each schema of django-tenants, because a handler runs in only one."""
    if not runner.context_loaders:
        return [items]
    batches: dict[str, list[Item]] = {}
    for item in items:
        batches.setdefault(h.text(item.headers, h.TENANT_SCHEMA), []).append(item)
    return list(batches.values())


def consume_one(report: OutcomeReport, item: Item, slot: Slot, idle: bool) -> None:
    """Consumes one event on the calling thread, and reports its outcome. ``idle`` means that no other event waits
    behind it."""
    runner = report.runner
    runner.compose()
    if runner.around_delivery:
        runner.context.copy().run(_surrounded, _consume_one, report, item, slot, idle)
    else:  # Even a "with" that does nothing would take half a microsecond.
        runner.context.copy().run(_consume_one, report, item, slot, idle)


def _surrounded(consume: Callable[..., None], report: OutcomeReport, *arguments: Any) -> None:
    with entered(report.runner.around_delivery):
        consume(report, *arguments)


def _consume_one(report: OutcomeReport, item: Item, slot: Slot, idle: bool) -> None:
    if report.runner.has_database:
        slot.begin()
    reply, error = _attempt(slot, item.place, report.runner.run, item, slot)
    report.settle(item, error, reply, slot.started, idle=idle)
    slot.vacate()


def consume_batch(report: OutcomeReport, items: list[Item], slot: Slot) -> None:
    """Consumes a batch on the calling thread, and reports the outcome of each event. A batch that fails is split in
    half and run again, until the failing events are isolated."""
    report.runner.compose()
    for batch in by_schema(report.runner, items):
        report.runner.context.copy().run(_surrounded, _consume_parts, report, batch, slot)
    slot.vacate()


def _consume_parts(report: OutcomeReport, items: list[Item], slot: Slot) -> None:
    runner = report.runner
    job_secrets.share_with_copies()
    if runner.has_database:
        slot.begin()
    report.scoreboard.mark_all([item.place for item in items], RUNNING)
    if runner.context_loaders:
        _, error = _attempt(slot, items[0].place, runner.load_context, items[0])
        if error is not None:
            report.fail(items, error, slot.started)
            return
    decoded: list[Opened] = []
    failures = 0
    index = 0
    while index < len(items):
        # Decoding runs the application's code too (upgrade, validators), so it has the time limit as well.
        _, error = _attempt(slot, items[index].place, copy_context().run, _open, runner, items[index:], decoded)
        index = len(decoded) + failures
        # An interruption may arrive after the last event is decoded, and then belongs to none of them.
        if error is not None and index < len(items):
            report.settle(items[index], error, reply=None, started=slot.started, idle=False)
            failures += 1
            index += 1
    stack = [decoded] if decoded else []
    while stack:
        part = stack.pop()
        first_item, _, _ = part[0]
        attempt = begin_part(report, part, slot.restart)
        call = runner.call if part is decoded else partial(_call_again, runner)
        with marking_done(report, part):
            _, error = _attempt(slot, first_item.place, copy_context().run, call, attempt)
        halves = end_part(report, part, error, slot.started, idle=not stack)
        # The first half goes on top, so that events keep their order.
        stack += reversed(halves)


def _call_again(runner: QueueRunner, attempt: Attempt) -> Any:
    """Calls the handler for a part of a failed batch. It decodes the payloads again, because the handler may have
    changed them."""
    attempt.payload = [decode(runner.assignment, message, runner.around_context) for message in attempt.messages]
    return runner.call(attempt)


def begin_part(report: OutcomeReport, part: list[Opened], restart_time_limit: Callable[..., None]) -> Attempt:
    """Marks a batch, or a part of one, as running, and returns its attempt."""
    runner = report.runner
    report.scoreboard.mark_all([item.place for item, _, _ in part], RUNNING)
    messages, events, payloads = zip(*part, strict=True)
    return Attempt(runner.name, messages, events, list(payloads), runner.clock, restart_time_limit)


def marking_done(report: OutcomeReport, part: list[Opened]) -> AbstractContextManager[None]:
    """Returns a context manager in which ``Event.done`` marks these events as finished on the scoreboard, which
    survives a crash. It does nothing for a handler with ``once``."""
    if report.runner.options.once:  # A failure rolls back what the handler has done.
        return nullcontext()
    # The key is the identity of the ``Event``, because a batch may have the same id twice.
    places: dict[int, int] = {}

    def mark(done: Event) -> None:
        if len(places) < len(part):  # The places are filled in late, because most handlers never call this.
            places.update({id(event): item.place for item, event, _ in part})
        if id(done) in places:
            report.scoreboard.states[places[id(done)]] = FINISHED

    return listening_to_done(mark)


def end_part(
    report: OutcomeReport, part: list[Opened], error: BaseException | None, started: float, idle: bool
) -> list[list[Opened]]:
    """Reports the outcome of a batch, or of a part of one, and returns the parts that must run again. If several
    events have failed together, these are the halves of those that the handler has not marked as done. A ``Retry``
    with ``hold`` applies to them all instead, and so does any error of a queue that ``buries_failed_batches``.
    ``idle`` means that no other event waits."""
    places = [item.place for item, _, _ in part]
    if error is None:
        report.scoreboard.mark_all(places, FINISHED)
        report.done(places, time.monotonic() - started, idle=idle)
        return []
    done = {place for place in places if report.scoreboard.states[place] == FINISHED}
    done_in_order = [place for place in places if place in done]
    unfinished = [(item, event, payload) for item, event, payload in part if item.place not in done]
    first_item, _, _ = part[0]
    rules = report.runner.retry_rules(first_item)
    fails_together = len(part) == 1 or asks_for_hold(error, rules) or report.runner.policy.buries_failed_batches
    if unfinished and fails_together:
        if done:
            report.done(done_in_order, time.monotonic() - started, idle=True)
        report.fail([item for item, _, _ in unfinished], error, started)
        return []
    report.scoreboard.mark_all([item.place for item, _, _ in unfinished], SENT)
    if not unfinished:
        log.error(
            "a batch of %s raised an error after all its jobs were done, so none of them is retried. Fix the error "
            "below",
            report.runner.name,
            exc_info=error,
        )
    drop_tracebacks(error)
    if done:
        report.done(done_in_order, time.monotonic() - started, idle=True)
    middle = len(unfinished) // 2
    return [half for half in (unfinished[:middle], unfinished[middle:]) if half]


def _open(runner: QueueRunner, items: list[Item], decoded: list[Opened]) -> None:
    """Decodes the events and appends them to ``decoded``. Raises at the first event that cannot run."""
    for item in items:
        payload = runner.open(item)
        decoded.append((item, event_of(runner.name, item), payload))


def _attempt[T](
    slot: Slot, place: int, act: Callable[..., T], *arguments: Any
) -> tuple[T | None, BaseException | None]:
    """Calls ``act`` within the time limit of the event at ``place``. Returns its result and any exception that it
    raised."""
    result: T | None = None
    error: BaseException | None = None
    try:
        try:
            slot.arm(place)
            result = act(*arguments)
        except BaseException as raised:  # noqa: BLE001 - sys.exit in a handler is a failure like any other.
            error = raised
        fired = slot.disarm()
        if fired is not None and type(error) is type(fired) and error is not None:
            error.args = fired.args  # Only a class can be raised in another thread, so the message was lost.
    except BaseException as late:  # noqa: BLE001 - A handler may choose the exception of its time limit.
        # The interruption has arrived after the handler ended, and before the slot was disarmed.
        error = late
        slot.disarm()
    return result, error
