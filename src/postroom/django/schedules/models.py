from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, cast

from django.conf import settings
from django.core.exceptions import ValidationError
from django.core.serializers.json import DjangoJSONEncoder
from django.db import models, router, transaction

from postroom.base.schedules.schedule_doubts import Doubt, find_doubt
from postroom.base.schedules.schedule_times import Missed, ScheduleTimes, check_timezone, cron, parse_schedule
from postroom.base.system import time_of_day
from postroom.base.wire.message import Content, Message
from postroom.base.wire.tick_ids import tick_id
from postroom.django.schemas import selected_schema
from postroom.errors import DeclarationError, PostroomError, UnknownQueue, WrongPayload
from postroom.extend import PublishOptions, content_of_stored, find_route, message_of, send

from . import event_namers, payload_checks, queue_routers
from .fields import MomentField


def project_timezone() -> str:
    return settings.TIME_ZONE or "UTC"


class Schedule(models.Model):
    """Publishes an event to a queue periodically. A change applies within a few seconds; events that were published
    ahead of their time still run.

    ``every``: an interval such as ``5m``, or a cron expression such as ``0 7 * * mon``. ``payload``: as JSON, of the
    queue's type. ``next``, ``latest``: when it is due, and the time of its latest event. ``problem``: why its latest
    event could not be published. ``version``: that of the job when the payload was saved."""

    class Missed(models.TextChoices):
        LATEST = "latest", "one event for the latest time"
        ALL = "all", "one event for each time"
        NONE = "none", "nothing"

    name = models.CharField(max_length=200, unique=True)
    queue = models.CharField(max_length=200)
    payload = models.JSONField(blank=True, null=True, encoder=DjangoJSONEncoder, help_text="as JSON")
    version = models.PositiveIntegerField(editable=False, null=True)
    every = models.CharField(max_length=100, help_text='an interval such as "5m", or a crontab\'s "0 7 * * mon"')
    timezone = models.CharField(
        max_length=64, default=project_timezone, help_text='for a crontab, such as "Europe/Berlin"'
    )
    enabled = models.BooleanField(default=True)
    missed = models.CharField(
        max_length=10, choices=Missed, default=Missed.LATEST, help_text="what is published after an outage"
    )
    next = MomentField(editable=False)
    latest = MomentField(editable=False, null=True)
    problem = models.TextField(editable=False, blank=True)

    class Meta:
        db_table = "postroom_schedule"
        ordering = ("name",)
        indexes = (models.Index(fields=["next"], name="postroom_schedule_next"),)

    def __str__(self) -> str:
        return str(self.name)

    def target(self) -> str:
        """Returns the name under which the events are published. For Django's tasks, it may differ from ``queue``."""
        for queue_router in queue_routers:
            if name := queue_router(self.queue, self.payload):
                return name
        return str(self.queue)

    def times(self) -> ScheduleTimes:
        """Returns the times at which this schedule is due. Raises DeclarationError."""
        every = cron(self.every, self.timezone) if self._is_cron() else self.every
        return parse_schedule(every, cast(Missed, self.missed))

    def _is_cron(self) -> bool:
        return len(self.every.split()) > 2 or self.every.lstrip().startswith("@")

    def doubt(self) -> Doubt | None:
        """Returns why its times are probably not the intended ones. None if they are clear, or invalid."""
        try:
            return find_doubt(self.times())
        except DeclarationError:
            return None

    def clean(self) -> None:
        problems = {}
        try:
            self.timezone = check_timezone(self.timezone)
        except DeclarationError as error:
            problems["timezone"] = str(error)
        else:
            try:
                self.times()
            except DeclarationError as error:
                general = (
                    'write an interval, such as "30s", "5m", "2h" or "1d", or minute, hour, day, month and weekday, '
                    'such as "0 7 * * mon" for Mondays at 7:00'
                )
                exact = str(error).replace(f"cron({self.every!r})", f'"{self.every}"')
                problems["every"] = exact if self._is_cron() else general
        try:
            self._set_version(type(self)._default_manager.using(self._state.db).filter(pk=self.pk).first())
            self.check_event()
        except UnknownQueue as error:
            problems["queue"] = str(error)
        except WrongPayload as error:
            problems["payload"] = str(error)
        if problems:
            raise ValidationError(problems)

    def _set_version(self, stored: Schedule | None) -> None:
        """Keeps the version of an unchanged payload. Any other has the job's current version."""
        self.version = None
        if stored is not None and stored.payload == self.payload:
            self.version = stored.version
        is_other_job = stored is not None and stored.queue != self.queue
        if self.version is None or is_other_job:
            with suppress(UnknownQueue):  # The schedule of a removed job can still be paused.
                self.version = find_route(self.target()).version

    def content(self) -> Content:
        """Returns the encoded payload, in the job's current version. Raises UnknownQueue or WrongPayload."""
        route = find_route(self.target())
        try:
            return content_of_stored(route, self.payload, {}, version=self.version)
        except WrongPayload:
            raise
        except Exception as error:  # An ``upgrade`` may raise anything.
            if self.version in (None, route.version):
                raise
            raise WrongPayload(
                f"the payload of schedule {self.name!r} cannot be converted to version {route.version} of "
                f"{self.queue}: {error!r}. Deploy code that reads it, or change the payload"
            ) from error

    def check_event(self) -> None:
        """Validates the queue and the payload. Raises UnknownQueue or WrongPayload."""
        route = find_route(self.target())
        content = self.content()
        if route.name in payload_checks:
            payload_checks[route.name](route.codec.decode(content.body))

    def save(self, *args: Any, **kwargs: Any) -> None:
        """Saves the schedule, and recalculates ``next`` if it is new or resumed, or if its times have changed. Raises
        DeclarationError, and for a new or changed queue or payload also UnknownQueue and WrongPayload. Raises
        PostroomError in a tenant's schema."""
        if schema := selected_schema():
            raise PostroomError(
                f"the schedule {self.name!r} cannot be saved in the schema {schema!r}, because its jobs would run in "
                "the public one. Save it there, with the tenant in its payload, or use postroom.Schedules instead"
            )
        using = kwargs.get("using") or router.db_for_write(type(self), instance=self)
        if kwargs.get("update_fields") is not None:
            kwargs["update_fields"] = {*kwargs["update_fields"], "next"}
            if not kwargs["update_fields"].isdisjoint({"queue", "payload"}):
                kwargs["update_fields"].add("version")
        with transaction.atomic(using):
            # The handler may have published an event since this object was read.
            stored = type(self)._default_manager.using(using).select_for_update().filter(pk=self.pk).first()
            if stored is not None:
                self.next, self.latest = stored.next, stored.latest
            self._set_version(stored)
            if stored is None or (stored.queue, stored.payload) != (self.queue, self.payload):
                self.check_event()
            resumed = stored is not None and self.enabled and not stored.enabled
            if stored is None or resumed or (self.every, self.timezone) != (stored.every, stored.timezone):
                now = datetime.fromtimestamp(time_of_day.now(), UTC)
                self.next = self.times().after(now if self.latest is None else max(now, self.latest.astimezone(UTC)))
            super().save(*args, **kwargs)

    def event_id(self, due: datetime) -> str:
        """Returns the id of the event that is due at this time."""
        return tick_id(f"schedule-{self.pk}", due)

    def event_name(self) -> str | None:
        """Returns the name of the schedule's events, if the payload says what they run, as that of a task does."""
        route = find_route(self.target())
        namer = event_namers.get(route.queue.payload)
        if namer is None:
            return None
        return namer(route.codec.decode(self.content().body))

    def message(self) -> Message:
        """Returns a new event of this schedule. Raises UnknownQueue or WrongPayload."""
        return message_of(find_route(self.target()), self.content(), PublishOptions(name=self.event_name()))

    def publish(self) -> str:
        """Publishes an extra event now, and returns its id. Raises the exceptions of ``queue_json_publish``."""
        message = self.message()
        send(find_route(self.target()), [message], PublishOptions())
        return message.id
