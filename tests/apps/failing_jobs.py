"""Jobs that fail, in an application with log handlers of its own."""

import gc
import logging
import os
import weakref

from postroom import Queue, Run, flow, job

from .acts import folder, note

gc.disable()  # so that only reference counting frees an attempt's objects
logging.basicConfig(handlers=[logging.FileHandler(folder() / "application.log"), logging.StreamHandler()])


class Upload:
    pass


uploads = weakref.WeakSet()


def fail() -> None:
    note("begin", n=len(uploads))
    upload = Upload()
    uploads.add(upload)
    raise ConnectionError("the storage is down")


@job("plain", max_attempts=1, concurrency=1)
def plain() -> None:
    fail()


@job("async", max_attempts=1, concurrency=1)
async def on_the_loop() -> None:
    fail()


@flow(Queue("flow", max_attempts=2, backoff=3600), concurrency=1)
def with_a_step(run: Run) -> None:
    run.step(fail)


@job("dies", max_attempts=1)
def dies() -> None:
    os._exit(3)
