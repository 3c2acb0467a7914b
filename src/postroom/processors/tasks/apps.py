"""The app's configuration. Its label is "postroom_tasks", because many projects have an app called "tasks"."""

from django.apps import AppConfig

from postroom.django.schedules import event_namers

from .calls import TaskCall, event_name


class TasksConfig(AppConfig):
    name = "postroom.processors.tasks"
    label = "postroom_tasks"
    verbose_name = "Tasks"

    def ready(self) -> None:
        """Registers the check that validates the task and the arguments of a schedule in the database."""
        from postroom.django.toolkit import payload_checks

        from .queues import check_payload, task_queues

        payload_checks.update(dict.fromkeys(task_queues, check_payload))
        event_namers[TaskCall] = event_name
