"""Handlers of each kind with ``thread_safe=False``, and neighbours that could share their processes."""

import asyncio
import os
import threading
import time
from contextlib import contextmanager

from postroom import BatchWorker, Worker, assign_queue, job

from .acts import note

if "WORKER_POOL" in os.environ:
    from celery import Celery

    app = Celery("shop", broker="postroom://")
    app.conf.worker_pool = os.environ["WORKER_POOL"]


@contextmanager
def noted(queue):
    began = time.monotonic()
    yield
    note("end", n=queue, began=began, is_main=threading.current_thread() is threading.main_thread())


def work(queue):
    with noted(queue):
        time.sleep(0.2)


@job(thread_safe=False)
def unsafe_job() -> None:
    work("unsafe_job")


@job(thread_safe=False, dedicated=True)
def unsafe_dedicated() -> None:
    work("unsafe_dedicated")


@job(thread_safe=False)
async def unsafe_async() -> None:
    with noted("unsafe_async"):
        await asyncio.sleep(0.2)


@assign_queue("unsafe_function", thread_safe=False, processes=2)
def unsafe_function(payload: dict) -> None:
    work("unsafe_function")


@assign_queue("unsafe_class", thread_safe=False)
class UnsafeWorker(Worker):
    def consume(self, payload):
        work("unsafe_class")


@assign_queue("unsafe_batch", thread_safe=False, batch_size=1)
class UnsafeBatchWorker(BatchWorker):
    def consume_batch(self, payloads):
        work("unsafe_batch")


@job
def neighbour() -> None:
    work("neighbour")


@job
async def async_neighbour() -> None:
    with noted("async_neighbour"):
        await asyncio.sleep(0.2)
