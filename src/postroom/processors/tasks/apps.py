"""The app's configuration. Its label is "postroom_tasks", because many projects have an app called "tasks"."""

from django.apps import AppConfig

from postroom.django.schedules import event_namers, queue_routers
from postroom.django.task_finders import task_finders

from .calls import TaskCall, event_name


class TasksConfig(AppConfig):
    name = "postroom.processors.tasks"
    label = "postroom_tasks"
    verbose_name = "Tasks"

    def ready(self) -> None:
        """Lets the schedules in the database name a task's call and find its queue, and the dashboard enqueue it."""
        from .routing import queue_of_schedule, tasks_of_queue

        event_namers[TaskCall] = event_name
        queue_routers.add(queue_of_schedule)
        task_finders.add(tasks_of_queue)
