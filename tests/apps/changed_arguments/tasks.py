"""Each handler notes its argument, changes all its lists and dicts, and fails the first time."""

from copy import deepcopy

from celery import Celery
from django.tasks import task

import postroom.celery  # noqa: F401 - registers postroom://
from postroom import AsyncRun, BatchWorker, Queue, Run, assign_queue, flow, job, zulip

app = Celery(broker="postroom://", backend="postroom.celery.backend:Backend")
seen = []
DEFAULT = {}
"""The default of ``keyed_job``, which its enqueue fills in."""


def scramble(value):
    if isinstance(value, dict):
        for item in value.values():
            scramble(item)
        value["added"] = object()
    elif isinstance(value, list):
        for item in value:
            scramble(item)
        value[:1] = [object()]


def work(*values):
    is_first = not seen
    seen.extend(deepcopy(values))
    for value in values:
        scramble(value)
    if is_first:
        raise ConnectionError


@job
def plain_job(value: dict):
    work(value)


@job
async def async_job(value: dict):
    work(value)


@job(queue=Queue("shared"))
def sharing_job(value: dict):
    work(value)


@job(order_by="key")
def keyed_job(key: int, value: dict = DEFAULT):
    work(value)


def step(value: dict):
    work(value)


@flow
def flow_with_step(run: Run, value: dict):
    run.step(step, value)


@flow
async def async_flow(run: AsyncRun, value: dict):
    await run.step(step, value)


@flow
def replayed_flow(run: Run, value: dict):
    seen.append(deepcopy(value))
    scramble(value)
    run.sleep(1)


@flow
def parallel_flow(run: Run, value: dict):
    run.each(step, [value, value])
    seen.append(value)


@flow
def flow_with_job(run: Run, value: dict):
    run.step(sharing_job, value)
    seen.append(value)


@assign_queue("function")
def handle(event):
    work(event)


@assign_queue("batch")
class Batch(BatchWorker):
    def consume_batch(self, events):
        work(*events)


@assign_queue("async_batch")
class AsyncBatch(BatchWorker):
    async def consume_batch(self, events):
        work(*events)


@zulip.assign_queue("zulip")
class Processor(zulip.QueueProcessingWorker):
    def consume(self, event):
        work(event)


@zulip.assign_queue("zulip_batch")
class LoopProcessor(zulip.LoopQueueProcessingWorker):
    retry_failed_batches = True

    def consume_batch(self, events):
        work(*events)


@task
def django_task(value):
    work(value)


@task
async def async_django_task(value):
    work(value)


@task(takes_context=True)
def django_task_with_context(context, value):
    work(*context.task_result.args, *context.task_result.kwargs.values())


@app.task(bind=True)
def celery_task(self, value):
    original = deepcopy(value)
    try:
        work(value)
    except ConnectionError as error:
        # Without arguments, ``retry`` publishes the changed ones, as in Celery's own worker.
        raise self.retry(args=[original]) from error
