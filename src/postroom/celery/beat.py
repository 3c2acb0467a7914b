"""Runs ``beat_schedule`` without ``celery beat``. Each entry has a scheduled queue, whose handler publishes its task.

A team may keep ``celery beat``, and no entry must then run twice. If ``beat_scheduler`` names another scheduler, such
as that of django-celery-beat, Postroom leaves all entries to it, because they can be edited there. Otherwise a
handler drops what ``celery beat`` sends for the entries that Postroom runs.
"""

import hashlib
import logging
import re
import sys
import time
import uuid
from collections.abc import Collection, Mapping, Sequence
from datetime import datetime, timedelta
from datetime import timezone as datetime_timezone
from numbers import Number
from typing import Any, Final

from celery import Celery, schedules, signals
from celery.app.defaults import DEFAULTS
from celery.beat import BeatLazyFunc, ScheduleEntry, Scheduler, Service
from kombu.serialization import prepare_accept_content
from kombu.utils import json

from postroom.base.finding import Finding
from postroom.base.schedules.schedule_times import ScheduleTimes, Tick, parse_schedule
from postroom.base.signals import Drop
from postroom.base.text.advice import DeclaredBy
from postroom.base.wire.reserved_names import BEAT_PREFIX, CELERY_PREFIX, celery_queue
from postroom.errors import DeclarationError
from postroom.extend import (
    Api,
    Attempt,
    Broker,
    Extension,
    Handler,
    PlannedSchedule,
    Specification,
    current,
    current_event,
    make_assignment,
    register,
    resolve_queue,
)

from .message import TaskMessage, body_of, headers_of
from .scheduler import default_entries, publish

log = logging.getLogger("postroom")

HEADER: Final = "postroom_beat_entry"
"""The header with the entry's name, in a task that Postroom has published."""
SENT_BY_BEAT: Final = "celery_beat_task"
"""The header of a task that Celery's scheduler has published."""

_SENT_BY_BEAT: Final = SENT_BY_BEAT.encode()
_DEFAULT_SCHEDULER: Final = "celery.beat.PersistentScheduler"
_MAX_CLOCK_DIFFERENCE: Final = 60.0


def install(app: Celery) -> None:
    """Installs the extension ``Beat``, which declares a queue and a handler for each entry, if the application has
    entries or a scheduler of its own. The application must be finalized."""
    if app.conf.beat_schedule or _own_scheduler(app) or _has_stored_entries() or default_entries(app):
        current().extensions.install(Beat(app), outermost=True)


def queues() -> tuple[str, ...]:
    """Returns the names of the entries' queues, which each consumer of Celery's tasks serves too."""
    return tuple(name for name in current().registry.assignments if name.startswith(BEAT_PREFIX))


class Beat(Extension):
    """Publishes the tasks of ``beat_schedule``, and reports the entries that only ``celery beat`` can run."""

    def __init__(self, app: Celery) -> None:
        self._app = app
        self._entries: dict[str, Mapping[str, Any]] = {}
        self._unsupported_entries: list[Mapping[str, Any]] = []
        self._findings: list[Finding] = []
        self._invalid: list[PlannedSchedule] = []
        self._accept = prepare_accept_content(app.conf.accept_content)
        if reason := _own_scheduler(app):
            message = f"Postroom leaves all of its entries to `celery beat`, because {reason}"
            self._findings.append(
                Finding.warning("beat_schedule", message, "keep beat running, or remove that setting")
            )
            return
        if not app.conf.beat_schedule and app.conf.result_expires == DEFAULTS["result_expires"]:
            # Such a project may never have run beat, and may rely on results that the cleanup would delete.
            message = "old results are not deleted, because it has its default and there is no beat_schedule"
            remedy = "set it to a number of seconds to have them deleted each night, or to None to keep them"
            self._findings.append(Finding.warning("result_expires", message, remedy))
            return
        for name, entry in {**app.conf.beat_schedule, **default_entries(app)}.items():
            try:
                self._declare(name, entry, _schedule(app, entry))
            except DeclarationError as error:
                message = f"Postroom does not run its entry {name!r}, because {error}"
                self._findings.append(
                    Finding.warning("beat_schedule", message, "change the entry, or keep beat running")
                )
                self._unsupported_entries.append(entry)
                if not _is_schedule(when := entry.get("schedule")):  # so `celery beat` cannot run it either
                    self._invalid.append(PlannedSchedule(_queue(name), repr(when), None, None, problem=str(error)))

    def _declare(self, name: str, fields: Mapping[str, Any], schedule: ScheduleTimes) -> None:
        def publish_task(tick: Tick) -> None:
            deadline = self._app.conf.beat_cron_starting_deadline
            # The wait for a free executor does not count, because `celery beat` would not have waited for one.
            lateness = current_event().published - tick.due.timestamp()
            if schedule.cron and deadline is not None and lateness > deadline:
                raise Drop(
                    f"the entry {name!r} is {lateness:.0f} s late, and beat_cron_starting_deadline is {deadline}"
                )
            entry = ScheduleEntry(**{**fields, "name": name, "app": self._app})
            headers = {**(entry.options.get("headers") or {}), HEADER: name}
            task_id = str(uuid.uuid5(uuid.NAMESPACE_URL, current_event().id))  # the same after a redelivery
            entry.options = {"task_id": task_id, **entry.options, "headers": headers}
            publish(self._app, entry)

        queue = resolve_queue(_queue(name), publish_task)
        specification = Specification.parse(Api.CELERY, f"queue {queue.name!r}", {"every": schedule})
        register(make_assignment(queue, publish_task, specification, DeclaredBy.CELERY))
        self._entries[name] = fields

    def before_serving(self, queues: Sequence[str]) -> None:
        """Sends ``beat_init`` if this consumer runs entries. Raises DeclarationError if a receiver adds or
        removes any."""
        is_serving = any(queue.startswith((CELERY_PREFIX, BEAT_PREFIX)) for queue in queues)
        if not (is_serving and self._entries and signals.beat_init.receivers):
            return
        service = Service(self._app, scheduler_cls=Scheduler)
        service.scheduler = Scheduler(self._app, lazy=True)
        service.scheduler.update_from_dict(self._entries)
        signals.beat_init.send(sender=service)
        if changed := service.scheduler.schedule.keys() ^ self._entries.keys():
            raise DeclarationError(
                f"a receiver of beat_init has added or removed these schedule entries: {', '.join(sorted(changed))}. "
                "Workers cannot follow that, so change beat_schedule instead"
            )

    def check(self, queue: str) -> None:
        if queue == celery_queue(self._app.conf.task_default_queue):
            for finding in self._findings:
                log.warning("%s: %s. Next step: %s", finding.about, finding.what, finding.remedy)

    def schedules(self) -> list[PlannedSchedule]:
        """Returns the entries whose schedule is invalid. Those that Postroom runs are listed with their queues."""
        return self._invalid

    def diagnose(self, broker: Broker | None) -> list[Finding]:
        """Returns the warnings about entries that need ``celery beat``, or a finding that none does. Returns nothing
        without a broker, as for Django's checks, because a project may well keep ``celery beat``."""
        if broker is None:
            return []
        if _has_stored_entries() and not _own_scheduler(self._app):
            message = "the workers run beat_schedule, but not the entries that are stored only in its tables"
            remedy = "if you have such entries, set beat_scheduler to its scheduler, and keep beat running"
            return [*self._findings, Finding.warning("django_celery_beat", message, remedy)]
        return self._findings or [Finding.ok("beat_schedule", "the workers run it, so `celery beat` is not needed")]

    def wrap(self, queue: str, handler: Handler) -> Handler:
        if not self._entries or not queue.startswith(CELERY_PREFIX):
            return handler

        def drop_duplicate(attempt: Attempt) -> Any:
            message = attempt.payload
            if _SENT_BY_BEAT in bytes(message.headers) and (name := self._entry_of(message)) is not None:
                raise Drop(f"`celery beat` has sent it, but Postroom runs the entry {name!r} of beat_schedule itself")
            return handler(attempt)

        return drop_duplicate

    def _entry_of(self, message: TaskMessage) -> str | None:
        """Returns the name of the entry for which ``celery beat`` has sent this task, if Postroom runs it too."""
        headers = headers_of(message)
        if not headers.get(SENT_BY_BEAT) or HEADER in headers or headers["retries"]:
            return None
        call = message.task, *body_of(message, self._accept)[:2]
        if any(_is_call_of(entry, *call) for entry in self._unsupported_entries):
            return None
        return next((name for name, entry in self._entries.items() if _is_call_of(entry, *call)), None)


def _own_scheduler(app: Celery) -> str | None:
    """Returns why the project has a scheduler of its own, or None."""
    scheduler = app.conf.beat_scheduler
    return None if str(scheduler).replace(":", ".") == _DEFAULT_SCHEDULER else f"beat_scheduler is {scheduler!r}"


def _has_stored_entries() -> bool:
    return "django_celery_beat.models" in sys.modules


def _schedule(app: Celery, entry: Mapping[str, Any]) -> ScheduleTimes:
    """Returns an entry's interval or crontab as a ``ScheduleTimes``. Raises DeclarationError for any other kind of
    schedule."""
    when: Any = entry.get("schedule")
    if _is_schedule(when):
        when = schedules.maybe_schedule(when, app=app)
    if type(when) is schedules.schedule:
        return parse_schedule(when.run_every, "latest")
    if type(when) is not schedules.crontab:
        raise DeclarationError(f"{when!r} is neither a crontab nor an interval")
    minute = _format_cron_field(when.minute, possible=60)
    hour = _format_cron_field(when.hour, possible=24)
    day_of_month = _format_cron_field(when.day_of_month, possible=31)
    month = _format_cron_field(when.month_of_year, possible=12)
    day_of_week = _format_cron_field(when.day_of_week, possible=7)
    weekdays: tuple[int, ...] = ()
    if day_of_month != "*" and day_of_week != "*":  # Celery requires both days to match, and cron only one of them.
        day_of_week = "*"
        weekdays = tuple(sorted(when.day_of_week))
    timezone = str(app.timezone) if when.nowfun is None else _timezone_of(when)
    cron = f"{minute} {hour} {day_of_month} {month} {day_of_week}"
    return parse_schedule(ScheduleTimes(cron=cron, timezone=timezone, weekdays=weekdays), "latest")


def _timezone_of(crontab: schedules.crontab) -> str:
    """Returns the time zone in which Celery reads a crontab with a ``nowfun``: that of the function's result, or in
    newer versions the application's. Raises DeclarationError if the function shifts the clock."""
    now: datetime = crontab.remaining_delta(crontab.now())[2]
    if abs(now.timestamp() - time.time()) > _MAX_CLOCK_DIFFERENCE:
        raise DeclarationError("the nowfun of its crontab does not return the present time")
    zone = now.tzinfo
    hours, rest = divmod(now.utcoffset() or timedelta(), timedelta(hours=1))
    return f"Etc/GMT{-hours:+d}" if isinstance(zone, datetime_timezone) and not rest else str(zone)


def _is_schedule(when: object) -> bool:
    return isinstance(when, Number | timedelta) or hasattr(when, "is_due")


def _format_cron_field(values: Collection[int], possible: int) -> str:
    return "*" if len(values) == possible else ",".join(map(str, sorted(values)))


def _queue(name: str) -> str:
    """Returns the name of an entry's queue. If the entry's name has to be changed, a hash keeps it unique."""
    plain = re.sub(r"[^\w-]+", "-", name, flags=re.ASCII).strip("-")[:60]
    if plain != name or name in ("dead", "stream"):  # These two endings of a queue's name are reserved.
        plain += "-" + hashlib.sha256(name.encode()).hexdigest()[:6]
    return BEAT_PREFIX + plain


def _is_call_of(entry: Mapping[str, Any], task: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    """Returns whether an entry has this task and these arguments. Any arguments match if beat computes some of the
    entry's with a ``BeatLazyFunc``."""
    if entry.get("task") != task:
        return False
    planned: list[Any] = [list(entry.get("args") or ()), entry.get("kwargs") or {}]
    sent = [list(args), kwargs]
    if planned == sent or any(isinstance(argument, BeatLazyFunc) for argument in (*planned[0], *planned[1].values())):
        return True
    try:
        return bool(json.loads(json.dumps(planned)) == sent)
    except TypeError:
        return False
