"""Sends generated arguments through every API. It ends with an error if a change has left its attempt."""

import os
import random
from copy import deepcopy
from functools import partial
from importlib import import_module

import django
from django.conf import settings
from django.core.management import call_command
from django.tasks.signals import task_finished

from postroom import Schedules, queue_json_publish
from postroom.testing.room import open_room
from tests import long_runs

BACKEND = "postroom.processors.tasks.PostroomBackend"
settings.configure(
    INSTALLED_APPS=["postroom.django", "postroom.processors.tasks", __package__],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{os.environ['STAGE_FOLDER']}/site.db"}},
    POSTROOM={"CELERY": f"{__package__}.tasks:app"},
    TASKS={
        "default": {"BACKEND": BACKEND, "OPTIONS": {"max_attempts": 10}},
        "shared": {"BACKEND": BACKEND, "OPTIONS": {"max_attempts": 10, "limit": 8}},
        "eager": {"BACKEND": "postroom.processors.tasks.EagerBackend"},
    },
)
django.setup()
call_command("migrate", verbosity=0)
tasks = import_module(f"{__package__}.tasks")


def generate(dice, depth):
    kind = dice.choice([dict, list, int] if depth else [int])
    if kind is int:
        return dice.randrange(100)
    items = [generate(dice, depth - 1) for _ in range(dice.randrange(4))]
    return items if kind is list else {f"key {index}": item for index, item in enumerate(items)}


def publish(queue, value):
    for _ in range(3):
        queue_json_publish(queue, value)


def fill_in_default(value):
    tasks.DEFAULT.clear()
    tasks.DEFAULT.update(deepcopy(value))
    tasks.keyed_job.enqueue(1)
    room.drain(raises=False)
    tasks.keyed_job.enqueue(2)


def schedule(value):
    Schedules().set("often", tasks.plain_job, {"value": value}, every="1d")
    room.drain()
    (stored,) = Schedules().list()
    tasks.plain_job.enqueue(**stored.arguments)
    room.drain(raises=False)
    tasks.seen.append(Schedules().list()[0].arguments["value"])
    Schedules().delete("often")


def enqueue_eagerly(value):
    room.eager = True
    tasks.seen.append(deepcopy(value))  # An eager job has no second attempt.
    tasks.plain_job.enqueue(value)
    room.eager = False


def note_result(task_result, **kwargs):
    tasks.seen.extend(deepcopy([*task_result.args, *task_result.kwargs.values()]))


def enqueue_task(task, value, *, by_name):
    result = task.enqueue(value=value) if by_name else task.enqueue(value)
    assert result.task == task
    if task.backend != "eager":
        room.drain(raises=False)
        result.refresh()
        assert (result.status, result.attempts) == ("SUCCESSFUL", 2), result.errors
    note_result(result)


JOBS = "plain_job async_job sharing_job flow_with_step async_flow replayed_flow parallel_flow flow_with_job"
WAYS = {name: getattr(tasks, name).enqueue for name in JOBS.split()}
WAYS |= {name: partial(publish, name) for name in ("function", "batch", "async_batch", "zulip", "zulip_batch")}
WAYS |= {
    "default": fill_in_default,
    "schedule": schedule,
    "eager": enqueue_eagerly,
    "celery": tasks.celery_task.delay,
}
WAYS |= {
    f"{task.name} on {backend}, {by_name=}": partial(enqueue_task, task.using(backend=backend), by_name=by_name)
    for task in (tasks.django_task, tasks.async_django_task, tasks.django_task_with_context)
    for backend in settings.TASKS
    for by_name in (False, True)
}
task_finished.connect(note_result)

leaks = set()
with open_room() as room:
    for seed in range(long_runs.size(2, 20)):
        original = {"data": generate(random.Random(seed), depth=4), "list": [seed]}
        for name, send in WAYS.items():
            tasks.seen.clear()
            value = deepcopy(original)
            try:
                send(value)
                assert room.drain(raises=False).buried == 0
                assert len(tasks.seen) >= 2
                assert all(seen == original for seen in [value, *tasks.seen]), tasks.seen
            except AssertionError as error:
                print(f"{name}, seed {seed}: {error!r:.300}")
                leaks.add(name)
assert not leaks, sorted(leaks)
