"""Jobs that keep a client for each thread, as many libraries do. Threads end sooner here than by default."""

import asyncio
import gc
import subprocess
import threading

import django
from asgiref.sync import sync_to_async
from django.conf import settings

from postroom import assign_queue
from postroom.base.system import idle_threads

from .acts import gate, note

settings.configure(INSTALLED_APPS=["postroom.django"], SECRET_KEY="x" * 50)
django.setup()

import postroom.django.project  # noqa: E402, F401

idle_threads.MAX_IDLE = 0.3
idle_threads.COLLECTION_DELAY = 0.2
gc.disable()

local = threading.local()


class Client:
    def __init__(self) -> None:
        self.cycle = self
        note("opened")

    def __del__(self) -> None:
        note("closed")


@assign_queue("plain", concurrency=4)
def use_client(event: str) -> None:
    if not hasattr(local, "client"):
        local.client = Client()
    if event == "with a child":
        local.child = subprocess.Popen(["sleep", "60"])
    gate({})
    note("end", n=event)


@assign_queue("to_thread", concurrency=4)
async def by_to_thread(event: str) -> None:
    await asyncio.to_thread(use_client, event)


@assign_queue("sync_to_async", concurrency=4)
async def by_sync_to_async(event: str) -> None:
    await sync_to_async(use_client)(event)
    if event == "twice":
        await asyncio.sleep(3 * idle_threads.MAX_IDLE)
        await sync_to_async(use_client)(event)
