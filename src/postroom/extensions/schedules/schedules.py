"""``Schedules``, with which a program manages named schedules at run time."""

import builtins
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final
lazy import asyncio

from msgspec.structs import replace

from postroom.base.schedules.schedule_doubts import find_missing_zone
from postroom.base.schedules.schedule_times import Missed, ScheduleTimes, from_printed, parse_schedule
from postroom.base.system.durations import Duration
from postroom.base.system.threads import refuse_on_a_loop
from postroom.base.wire import headers as h
from postroom.base.wire.codec import parse, to_json
from postroom.base.wire.encryption import masked_json
from postroom.base.wire.message import Headers, Message
from postroom.base.wire.reserved_names import SCHEDULES
from postroom.base.wire.response import ResponseStruct
from postroom.base.wire.tenants import Tenant, split_id, tenant_headers, tenant_of, whole_name
from postroom.errors import DeclarationError, PostroomError, Unsupported, WrongPayload
from postroom.extend import (
    PublishOptions,
    Queue,
    asend,
    assign_queue,
    current,
    current_tenant,
    find_route,
    joins_at_call,
    may_be_vague,
    publish_unrelayed,
    refuse_async,
    send,
    tenants_message_of,
    with_callers_context,
)
from postroom.extensions.calls.definition import definition_of
from postroom.extensions.tenant_ids import unless_unavailable

from .changes import ScheduleEvent, StoredSchedule
from .extension import RunTimeSchedules, run_now
from .handler import consume, message_for
from .store import ScheduleStore
from .uncommitted import remember, uncommitted_schedule

MAX_NAME_LENGTH: Final = 80
MAX_PREVIEW_COUNT: Final = 100

Every = Duration | ScheduleTimes


class ScheduleInfo(ResponseStruct, frozen=True):
    """A schedule as it is stored.

    Attributes:
        name: Its name. For a caller without a tenant, it ends in the schedule's tenant.
        job: The name of its job or flow.
        arguments: The arguments, as JSON data in which secrets are masked. For a flow with one parameter, it is
            that argument.
        every: Its interval, or its cron expression and time zone, as a text for people, which ``set`` also takes.
        next: When it is due, in UTC. None while it is paused.
        latest: The time for which its job was last enqueued, or None.
        paused: Whether it is paused.
        problem: Why its job cannot be enqueued, or an empty string.
    """

    name: str
    job: str
    arguments: Any
    every: str
    next: datetime | None
    latest: datetime | None
    paused: bool
    problem: str


class Schedules:
    """Manages the schedules that a program sets at run time, such as one for each user. Create it in a module with
    your jobs, because it declares the queue ``postroom.schedules``, whose workers enqueue them.

    A change joins the caller's transaction as ``enqueue`` does. Outside one, every call sees it once it has returned.

    Args:
        min_interval: The shortest time between two runs that ``set`` and ``preview`` accept, such as ``"15m"``. A
            cron expression is judged by its next 500 times, as if clocks never changed.
    """

    def __init__(self, *, min_interval: Duration | None = None) -> None:
        self._min_interval = None if min_interval is None else _interval(min_interval)
        if SCHEDULES in current().registry.assignments:  # ``find_assignment`` would import the other modules.
            return
        extension = RunTimeSchedules()
        current().extensions.install(extension)

        @assign_queue(Queue(SCHEDULES, ScheduleEvent, order_by="name", search_by="name"))
        def manage_schedules(event: ScheduleEvent) -> None:
            consume(event)
            extension.read_soon()

    def set(
        self,
        name: str,
        job: Any,
        arguments: Mapping[str, Any] | None = None,
        *,
        every: Every,
        missed: Missed = "latest",
        paused: bool | None = None,
        connection: Any = None,
    ) -> None:
        """Creates or replaces a schedule. If its times stay the same, so does its next run.

        Args:
            name: Up to 80 printable characters, such as ``"report-7"``.
            job: A job or a flow.
            arguments: Its arguments, by their names.
            every: A duration such as ``"5m"``, or ``cron("0 7 * * mon", timezone="Europe/Berlin")``.
            missed: Says which of the times that passed during an outage get a job: the ``"latest"``, ``"all"`` or
                ``"none"``.
            paused: Pauses or resumes it too. By default, a paused schedule stays paused.
            connection: The transaction to join, as for ``Job.with_options``.

        Raises:
            DeclarationError: ``every`` or its time zone is invalid, or it is due more often than ``min_interval``.
            WrongPayload: The arguments do not fit the job.
        """
        _publish(_set_event(name, job, arguments, self._times(every, missed), paused=paused), connection)

    def pause(self, name: str, *, connection: Any = None) -> None:
        """Stops a schedule until ``resume``. An unknown name is ignored."""
        _publish(ScheduleEvent("pause", _checked(name)), connection)

    def resume(self, name: str, *, connection: Any = None) -> None:
        """Lets a paused schedule run again, from its next time on. An unknown name is ignored."""
        _publish(ScheduleEvent("resume", _checked(name)), connection)

    def delete(self, name: str, *, connection: Any = None) -> None:
        """Deletes a schedule. Jobs that it has enqueued still run. An unknown name is ignored."""
        _publish(ScheduleEvent("delete", _checked(name)), connection)

    @joins_at_call
    async def aset(
        self,
        name: str,
        job: Any,
        arguments: Mapping[str, Any] | None = None,
        *,
        every: Every,
        missed: Missed = "latest",
        paused: bool | None = None,
        connection: Any = None,
    ) -> None:
        """Does what ``set`` does, from async code."""
        await _apublish(_set_event(name, job, arguments, self._times(every, missed), paused=paused), connection)

    @joins_at_call
    async def apause(self, name: str, *, connection: Any = None) -> None:
        """Does what ``pause`` does, from async code."""
        await _apublish(ScheduleEvent("pause", _checked(name)), connection)

    @joins_at_call
    async def aresume(self, name: str, *, connection: Any = None) -> None:
        """Does what ``resume`` does, from async code."""
        await _apublish(ScheduleEvent("resume", _checked(name)), connection)

    @joins_at_call
    async def adelete(self, name: str, *, connection: Any = None) -> None:
        """Does what ``delete`` does, from async code."""
        await _apublish(ScheduleEvent("delete", _checked(name)), connection)

    def run_now(self, name: str) -> str:
        """Enqueues a schedule's job once more, and returns its id. The job does not wait for a commit, but has the
        arguments that the caller's transaction has set."""
        refuse_on_a_loop("schedules.run_now", "arun_now")
        name = _of_caller(name)
        return run_now(name, uncommitted_schedule(name))

    @with_callers_context
    async def arun_now(self, name: str) -> str:
        """Does what ``run_now`` does, from async code."""
        name = _of_caller(name)
        return await asyncio.to_thread(run_now, name, uncommitted_schedule(name))

    def get(self, name: str) -> ScheduleInfo | None:
        """Returns the schedule with this name, or None."""
        refuse_on_a_loop("schedules.get", "aget")
        publish_unrelayed()
        schedule = ScheduleStore().find(_of_caller(name), current_tenant())
        return None if schedule is None else _info(schedule)

    @with_callers_context
    async def aget(self, name: str) -> ScheduleInfo | None:
        """Does what ``get`` does, from async code."""
        return await current().workers.call_in_thread(partial(self.get, name))

    def preview(self, every: Every, count: int = 5) -> builtins.list[datetime]:
        """Returns the next times of ``every`` in UTC, at most 100. It stores nothing and does not block.

        Raises:
            DeclarationError: ``set`` would refuse ``every``.
        """
        if not 1 <= count <= MAX_PREVIEW_COUNT:
            raise PostroomError(f"preview(count={count!r}): give 1 to {MAX_PREVIEW_COUNT}")
        return self._times(every, "latest").upcoming(datetime.now(UTC), count)

    @with_callers_context
    async def alist(
        self, prefix: str = "", *, after: str | None = None, limit: int | None = None
    ) -> builtins.list[ScheduleInfo]:
        """Does what ``list`` does, from async code."""
        return await current().workers.call_in_thread(partial(self.list, prefix, after=after, limit=limit))

    def list(
        self, prefix: str = "", *, after: str | None = None, limit: int | None = None
    ) -> builtins.list[ScheduleInfo]:
        """Returns the schedules whose names begin with ``prefix``, ordered by name. A tenant gets only its own.

        Args:
            after: The last name of the previous page.
            limit: The size of a page. By default, all schedules are returned.
        """
        refuse_on_a_loop("schedules.list", "alist")
        if limit is not None and limit < 1:
            raise PostroomError(f"list(limit={limit!r}): give at least 1, or None for all schedules")
        publish_unrelayed()
        store = ScheduleStore()
        if prefix:
            prefix = _checked(prefix)
        after = _checked(after) if after else ""
        tenant = current_tenant()
        if not tenant:
            return [_info(schedule) for schedule in store.page(prefix, after, limit)]
        schedules = map(_info, store.of_tenant(tenant, prefix))
        return [schedule for schedule in schedules if schedule.name > after][:limit]

    def _times(self, every: Every, missed: Missed) -> ScheduleTimes:
        if isinstance(every, str):
            every = from_printed(every)
        times = parse_schedule(every, missed)
        if doubt := find_missing_zone(times, current().extensions.time_zone()):
            raise DeclarationError(f"{doubt.what}. {doubt.advice}")
        shortest = self._min_interval
        if shortest is not None and times.has_gap_below(shortest.seconds, datetime.now(UTC)):
            raise DeclarationError(f"the schedule {str(times)!r} is due too often: it may run at most {shortest}")
        return times


def _interval(min_interval: Duration) -> ScheduleTimes:
    advice = f'min_interval={min_interval!r}: give 0.1 seconds to a year, such as "15m"'
    try:
        interval = parse_schedule(min_interval, "latest")
    except DeclarationError:
        raise DeclarationError(advice) from None
    if interval.cron:
        raise DeclarationError(advice)
    return interval


def _publish(event: ScheduleEvent, connection: Any) -> None:
    refuse_async(f"schedules.{event.action}", f"a{event.action}", connection)
    options = PublishOptions(connection=connection)
    message = _message_of(event, options)
    send(find_route(SCHEDULES), [message], options)
    remember(_for_tenant(event, message.headers), message.id)


async def _apublish(event: ScheduleEvent, connection: Any) -> None:
    options = PublishOptions(connection=connection)
    if may_be_vague(current_tenant()):
        message = await asyncio.to_thread(_message_of, event, options)
    else:
        message = _message_of(event, options)
    await asend(find_route(SCHEDULES), [message], options)
    remember(_for_tenant(event, message.headers), message.id)


def _message_of(event: ScheduleEvent, options: PublishOptions) -> Message:
    """Returns the message for a change of the schedule of the caller's tenant. It blocks if that ``may_be_vague``."""
    refusal = None
    if may_be_vague(current_tenant()):
        try:
            unless_unavailable(partial(_find, _of_caller(event.name), current_tenant()))
        except PostroomError as error:
            refusal = error
    return tenants_message_of(find_route(SCHEDULES), partial(_for_tenant, event), options, refusal)


def _find(name: str, tenant: Tenant) -> StoredSchedule | None:
    with suppress(Unsupported):  # This process does not know the database of the schedules.
        return ScheduleStore().find(name, tenant)
    return None


def _for_tenant(event: ScheduleEvent, headers: Headers) -> ScheduleEvent:
    """Returns the change for the tenant in these headers. Raises PostroomError if its job could not be enqueued."""
    tenant = tenant_of(headers)
    name = whole_name(event.name, tenant)
    if event.schedule is None:
        return replace(event, name=name)
    if split_id(name)[1] != tenant.label:
        raise PostroomError(f"the schedule {name!r} belongs to a tenant: set it for that tenant, with set_tenant")
    schedule = replace(event.schedule, name=name, tenant=tenant_headers(headers))
    # A trial message refuses a missing key, and a name that is too long for an id.
    message_for(schedule, schedule.event_id(datetime.now(UTC).replace(microsecond=0)))
    return replace(event, name=name, schedule=schedule)


def _of_caller(name: str) -> str:
    return whole_name(_checked(name), current_tenant())


def _checked(name: str) -> str:
    if not isinstance(name, str) or not 0 < len(split_id(name)[0]) <= MAX_NAME_LENGTH or not name.isprintable():
        raise PostroomError(f"a schedule's name has 1 to {MAX_NAME_LENGTH} printable characters, not {name!r:.90}")
    return name


def _set_event(
    name: str, job: Any, arguments: Mapping[str, Any] | None, times: ScheduleTimes, paused: bool | None
) -> ScheduleEvent:
    definition = definition_of(job)
    if definition is None:
        raise PostroomError(f"schedule {_checked(name)!r} is given {job!r:.80}: pass the function of a job or a flow")
    if not isinstance(arguments, Mapping | None):
        raise WrongPayload(f"schedule {name!r} takes a dict of the job's arguments, not {type(arguments).__name__}")
    route = definition.route
    content = definition.content((), arguments or {})
    schedule = StoredSchedule(
        name=_checked(name),
        job=route.label,
        payload=parse(content.body),
        version=route.version,
        is_call=h.CALL in content.headers,
        times=times,
        details=h.text(content.headers, h.CALL_DETAILS),
    )
    return ScheduleEvent("set", name, schedule, paused=paused)


def _info(schedule: StoredSchedule) -> ScheduleInfo:
    return ScheduleInfo(
        name=split_id(schedule.name)[0] if current_tenant() else schedule.name,
        job=schedule.job,
        arguments=parse(masked_json(to_json(schedule.payload))),
        every=str(schedule.times),
        next=schedule.next,
        latest=schedule.latest,
        paused=schedule.next is None,
        problem=schedule.problem,
    )
