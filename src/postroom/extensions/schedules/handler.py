"""The handler of the queue of schedules. It enqueues their jobs, and stores the changes that their publishers could
not.

The queue is ordered by the schedules' names. A *sweep* has a key of its own, so only one runs at a time. It enqueues
the jobs that are due, and then advances their schedules. So only a crash enqueues one twice, with the same id.
"""

from collections import defaultdict
from datetime import UTC, datetime
from functools import partial
from typing import Final

from msgspec.structs import replace

from postroom.base.wire.codec import to_json
from postroom.base.wire.message import Message
from postroom.base.wire.reserved_names import SCHEDULES
from postroom.base.wire.values import ANY
from postroom.extend import (
    PublishOptions,
    content_of_stored,
    current,
    current_attempt,
    find_route,
    plain_message_of,
    queue_json_publish,
    send_messages,
)
from postroom.extensions.results.copies import is_held_back
from postroom.extensions.results.results import results
from postroom.extensions.results.schedule_rows import ScheduleState

from .changes import ScheduleEvent, StoredSchedule
from .previous_runs import PreviousRun, PreviousRuns, previous_run
from .publishing import due_times, report_problem, with_schedule_header
from .store import ScheduleStore, Version

BATCH_SIZE: Final = 200
MAX_SWEEP_AGE: Final = 2.0
"""Seconds after which a waiting sweep lets the later changes go first. They may have deleted what is due by now."""
RETRY_INTERVAL: Final = 60.0
"""The most seconds after which a broken or blocked schedule is tried again."""


def consume(event: ScheduleEvent) -> None:
    store = ScheduleStore()
    published = current_attempt().messages[0].published
    now = current().clock()
    if event.action != "sweep":
        store.apply(event, published)
    elif event.has_yielded or now - published < MAX_SWEEP_AGE:
        _sweep(store, datetime.fromtimestamp(now, UTC))
    else:
        queue_json_publish(SCHEDULES, replace(event, has_yielded=True), outbox=False)


def _sweep(store: ScheduleStore, now: datetime) -> None:
    if is_held_back(results(SCHEDULES).table):
        return
    attempt = current_attempt()
    previous = PreviousRuns(now)
    for state in (ScheduleState.ACTIVE, ScheduleState.STALLED):
        while not attempt.is_stopping() and (batch := store.due(state, now.timestamp(), BATCH_SIZE)):
            attempt.restart_time_limit()
            _enqueue_batch(store, batch, now, previous)


def _enqueue_batch(
    store: ScheduleStore, batch: list[tuple[StoredSchedule, Version]], now: datetime, previous: PreviousRuns
) -> None:
    messages: defaultdict[str, list[Message]] = defaultdict(list)
    checked = previous.check([schedule for schedule, _ in batch], _previous_run)
    advanced = [_advance(schedule, now, is_blocked=is_blocked, messages=messages) for schedule, is_blocked in checked]
    for queue, outgoing in messages.items():
        send_messages(queue, outgoing, outbox=False)
    for (before, version), after in zip(batch, advanced, strict=True):
        if not store.swap(version, after):
            store.update(after.name, partial(_carry_over, before, after))


def _previous_run(schedule: StoredSchedule) -> PreviousRun | None:
    if schedule.latest is None:
        return None
    return previous_run(schedule.job, schedule.times, schedule.event_id(schedule.latest), schedule.latest)


def _advance(
    schedule: StoredSchedule, now: datetime, is_blocked: bool, messages: defaultdict[str, list[Message]]
) -> StoredSchedule:
    """Adds a schedule's events to ``messages``, by their queue, and returns the schedule as it is afterwards."""
    assert schedule.next is not None
    retry_at = now.timestamp() + RETRY_INTERVAL
    try:
        queue = find_route(schedule.job)
        due, following = due_times(schedule.times, schedule.next, now)
        if is_blocked:
            return replace(schedule, problem="", retry_at=min(retry_at, following.timestamp()))
        payload = ANY.decode(to_json(schedule.payload), "")  # Its secrets are stored with the newest key.
        outgoing = [
            with_schedule_header(schedule.times, message_for(schedule, schedule.event_id(time))) for time in due
        ]
    except Exception as error:  # noqa: BLE001 - it becomes the schedule's problem
        return replace(schedule, problem=report_problem(schedule.name, error, schedule.problem), retry_at=retry_at)
    if outgoing:
        messages[queue.name] += outgoing
    latest = due[-1] if due else schedule.latest
    return replace(schedule, payload=payload, next=following, latest=latest, problem="", retry_at=None)


def _carry_over(
    before: StoredSchedule, after: StoredSchedule, stored: StoredSchedule | None
) -> StoredSchedule | None:
    """Records an enqueued run in a schedule that was changed during the sweep."""
    if stored is None:
        return None
    following = after.next if (stored.times, stored.next) == (before.times, before.next) else stored.next
    return replace(stored, next=following, latest=after.latest)


def message_for(schedule: StoredSchedule, event_id: str) -> Message:
    """Returns an event of the schedule's job. Raises UnknownQueue, WrongPayload, and what an ``upgrade`` raises."""
    route = find_route(schedule.job)
    content = content_of_stored(route, schedule.payload, schedule.headers, version=schedule.version)
    return plain_message_of(route, content, PublishOptions(event_id=event_id))
