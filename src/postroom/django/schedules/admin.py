from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django import forms
from django.contrib import admin, messages
from django.db.models import QuerySet
from django.http import HttpRequest
from django.utils.decorators import method_decorator

from postroom.base.formatting import pluralize
from postroom.django.apps import import_handlers
from postroom.django.routing import on_primary
from postroom.django.schemas import selected_schema
from postroom.django.submissions import acts_once, read_notice, show_notice
from postroom.errors import PostroomError
from postroom.extend import current

from .models import Schedule


def queues() -> list[tuple[str, str]]:
    """Returns the choices: all queues, including those that only a handler declares, or that only a schedule still
    names."""
    import_handlers()
    names = {*current().registry.queues, *on_primary(Schedule._default_manager).values_list("queue", flat=True)}
    return [(name, name) for name in sorted(names)]


@admin.register(Schedule)
@method_decorator(acts_once, name="changelist_view")
@method_decorator(acts_once, name="changeform_view")
class ScheduleAdmin(admin.ModelAdmin):  # type: ignore[type-arg]  # ModelAdmin takes no type at run time
    list_display = ("name", "queue", "every", "timezone", "enabled", "latest", "next", "problem")
    list_filter = ("enabled", "queue")
    search_fields = ("name", "queue")
    readonly_fields = ("version", "latest", "next", "problem", "warning")
    actions = ("pause", "resume", "publish_now")

    # The schedules of all tenants are in one table, and their jobs run in the public schema.

    def has_module_permission(self, request: HttpRequest) -> bool:
        return not selected_schema() and super().has_module_permission(request)

    def has_view_permission(self, request: HttpRequest, obj: Schedule | None = None) -> bool:
        return not selected_schema() and super().has_view_permission(request, obj)

    def has_add_permission(self, request: HttpRequest) -> bool:
        return not selected_schema() and super().has_add_permission(request)

    def has_change_permission(self, request: HttpRequest, obj: Schedule | None = None) -> bool:
        return not selected_schema() and super().has_change_permission(request, obj)

    def has_delete_permission(self, request: HttpRequest, obj: Schedule | None = None) -> bool:
        return not selected_schema() and super().has_delete_permission(request, obj)

    def changelist_view(self, request: HttpRequest, extra_context: dict[str, Any] | None = None) -> Any:
        """Shows the notice of an action. Unlike a message, it also reaches a user who has sent the form twice."""
        if request.method == "GET" and (notice := read_notice(request)):
            self.message_user(request, notice.text, messages.SUCCESS)
        return super().changelist_view(request, extra_context)

    def get_queryset(self, request: HttpRequest) -> QuerySet[Schedule]:
        """Avoids replicas, because saving a stale schedule would undo its latest change."""
        return on_primary(super().get_queryset(request))

    def formfield_for_dbfield(self, db_field: Any, request: HttpRequest, **kwargs: Any) -> Any:
        """Offers the existing queues as choices."""
        if db_field.name == "queue":
            return forms.ChoiceField(choices=queues)
        return super().formfield_for_dbfield(db_field, request, **kwargs)

    @admin.display(description="Warning")
    def warning(self, schedule: Schedule) -> str:
        return str(schedule.doubt() or self.get_empty_value_display())

    def save_model(self, request: HttpRequest, obj: Schedule, form: Any, change: bool) -> None:
        super().save_model(request, obj, form, change)
        if doubt := obj.doubt():
            self.message_user(request, f"{obj}: {doubt}", messages.WARNING)

    @admin.action(description="Pause", permissions=["change"])
    def pause(self, request: HttpRequest, schedules: QuerySet[Schedule]) -> None:
        """Disables the schedules. Events that fall due during the pause are skipped."""
        paused_count = schedules.update(enabled=False)
        show_notice(request, f"{pluralize(paused_count, 'schedule')} paused.")

    @admin.action(description="Resume", permissions=["change"])
    def resume(self, request: HttpRequest, schedules: QuerySet[Schedule]) -> None:
        resumed_count = 0
        for schedule in schedules:
            schedule.enabled = True
            with self._reporting(request, schedule):
                schedule.save(update_fields=["enabled"])
                resumed_count += 1
                show_notice(request, f"{pluralize(resumed_count, 'schedule')} resumed.")

    @admin.action(description="Enqueue a job now", permissions=["change"])
    def publish_now(self, request: HttpRequest, schedules: QuerySet[Schedule]) -> None:
        reports = []
        for schedule in schedules:
            with self._reporting(request, schedule):
                job_id = schedule.publish()
                reports.append(f"{schedule}: enqueued in {schedule.target()} as {job_id}.")
                show_notice(request, " ".join(reports))

    @contextmanager
    def _reporting(self, request: HttpRequest, schedule: Schedule) -> Iterator[None]:
        """Shows a PostroomError from the block as a message about this schedule, so that the action continues with
        the other schedules."""
        try:
            yield
        except PostroomError as error:
            self.message_user(request, f"{schedule}: {error}", messages.ERROR)
