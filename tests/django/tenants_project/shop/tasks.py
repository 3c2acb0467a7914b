from django.dispatch import receiver
from django.tasks import task
from django.tasks.signals import task_finished, task_started

from shop.notes import anote, note


@task
def plain_task(schema):
    note(schema, "task")


@task
async def async_task(schema):
    await anote(schema, "async task")


@receiver(task_started)
def when_started(task_result, **kwargs):
    note(task_result.args[0], "task_started")


@receiver(task_finished)
def when_finished(task_result, **kwargs):
    note(task_result.args[0], "task_finished")
