"""Postroom's workers. The setting ``QUEUES`` has each queue's function and options."""

from asgiref.sync import sync_to_async
from django.conf import settings

from benchmarks.apps.orders.client import aget, get
from benchmarks.apps.orders.models import occupy, work
from postroom import assign_queue


async def aoccupy(pk: int) -> None:
    await sync_to_async(occupy)(pk)


FUNCTIONS = {function.__name__: function for function in (work, occupy, aoccupy, get, aget)}

for queue, (function, options) in settings.QUEUES.items() if settings.SYSTEM == "postroom" else ():
    assign_queue(queue, **options)(FUNCTIONS[function])
