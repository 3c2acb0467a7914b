"""The installed app. Many projects have an app called "tasks", so its label is another."""

from django.apps import AppConfig


class TasksConfig(AppConfig):
    name = "postroom.processors.tasks"
    label = "postroom_tasks"
    verbose_name = "Tasks"

    def ready(self) -> None:
        """Lets the schedules in the database check the tasks that they name."""
        from postroom.django.schedules import payload_checks

        from .queues import check_payload, task_queues

        payload_checks.update(dict.fromkeys(task_queues, check_payload))
