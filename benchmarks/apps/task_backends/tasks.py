"""The tasks that every backend runs. Each run appends its number, process id, start and end to the file ``path``."""

import asyncio
import os
import time
from pathlib import Path

from django.conf import settings

if "django_vtasks" in settings.INSTALLED_APPS:
    from django_vtasks import task
else:
    from django.tasks import task

WAIT_SECONDS = 0.2
EXPORT_SECONDS = 3


@task
def empty(path: str, number: int) -> None:
    _record(path, number, time.monotonic())


@task
def quick(path: str, number: int) -> None:
    """This is not ``empty``, so that the worker has learned nothing about it from other rows."""
    _record(path, number, time.monotonic())


@task
def waits(path: str, number: int) -> None:
    start = time.monotonic()
    time.sleep(WAIT_SECONDS)
    _record(path, number, start)


@task
async def awaits(path: str, number: int) -> None:
    start = time.monotonic()
    await asyncio.sleep(WAIT_SECONDS)
    _record(path, number, start)


@task
def export(path: str, number: int) -> None:
    """Records its run first, because the benchmark does not wait for its end."""
    _record(path, number, time.monotonic())
    time.sleep(EXPORT_SECONDS)


def _record(path: str, number: int, start: float) -> None:
    with Path(path).open("a") as file:
        file.write(f"{number} {os.getpid()} {start} {time.monotonic()}\n")
