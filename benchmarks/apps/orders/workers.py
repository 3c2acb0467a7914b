"""Postroom's workers. The setting ``QUEUES`` has each queue's function and options."""

import logging

from asgiref.sync import sync_to_async
from django.conf import settings

from benchmarks.apps.orders.client import aget, get
from benchmarks.apps.orders.models import occupy, work
from postroom import assign_queue

log = logging.getLogger("orders")


def work_and_log(pk: int) -> None:
    log.info("processing order %d", pk)
    work(pk)
    log.info("saved order %d", pk)
    log.info("order %d needs no receipt", pk)


async def aoccupy(pk: int) -> None:
    await sync_to_async(occupy)(pk)


FUNCTIONS = {function.__name__: function for function in (work, work_and_log, occupy, aoccupy, get, aget)}

for queue, (function, options) in settings.QUEUES.items() if settings.SYSTEM == "postroom" else ():
    assign_queue(queue, **options)(FUNCTIONS[function])
