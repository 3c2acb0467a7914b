"""Lets a test call the tasks of ``published.py`` in its own process, with consumers in others."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from celery import Celery

from postroom import configure
from postroom.core.runtime import runtime
from testbed.written import whole_lines
from tests.core.consumer.stage import Stage
from tests.forked import Process

from . import published

APP = "tests.celery.published:app"


class Caller(Stage):
    app: Celery = published.app

    def command(self, *arguments: str, **environment: str) -> Process:
        return self.fork("-m", "postroom", *arguments, POSTROOM_CELERY=APP, **environment)

    def ran(self) -> list[str]:
        """Returns the lines that the tasks have recorded."""
        return [line.strip() for line in whole_lines(self.folder / "ran")]


@contextmanager
def calling(folder: Path, url: str) -> Iterator[Caller]:
    """Configures this process for the broker at ``url``, and yields a ``Caller``."""
    previous_runtime = runtime.swap(runtime.current().copy())
    configure(broker=url, celery=APP)
    caller = Caller(folder, url)
    try:
        yield caller
    finally:
        caller.end()
        runtime.broker().close()
        runtime.swap(previous_runtime)
