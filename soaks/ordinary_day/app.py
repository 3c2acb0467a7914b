"""The jobs of the day. Simulated processes share their memory, so all record their runs in ``RUNS``."""

import asyncio
import contextlib
import os
import time
from collections.abc import Iterator

from postroom import Queue, Tick, assign_queue, current_event, job
from testbed.simulator.broker import NODE
from testbed.simulator.kernel import current

from .checker import Run
from .plan import PERIOD

RUNS: list[Run] = []
SERIAL = Queue("serial", float)
IS_ON_RABBITMQ = os.environ.get("POSTROOM_BROKER", "").startswith("amqp")
FAIRNESS = {} if IS_ON_RABBITMQ else {"fair_by": "tenant", "limit": 100}


@contextlib.contextmanager
def recorded(name: str | None = None) -> Iterator[None]:
    event = current_event()
    run = Run(name or event.id, event.queue, os.environ[NODE], event.attempt, time.monotonic())
    RUNS.append(run)
    current().process.on_exit.append(lambda: run.end("killed", time.monotonic()))
    try:
        yield
    except BaseException as error:
        run.end("failed" if isinstance(error, Exception) else "interrupted", time.monotonic())
        raise
    run.end("done", time.monotonic())


def wait(seconds: float) -> None:
    """Waits in short calls, between which an exception can reach the thread."""
    end = time.monotonic() + seconds
    while (left := end - time.monotonic()) > 0:
        time.sleep(min(left, 1.0))


@job("count")
def count(seconds: float) -> None:
    with recorded():
        wait(seconds)


@job("mail")
def mail(seconds: float) -> None:
    with recorded():
        wait(seconds)


@job("convert")
def convert(seconds: float) -> None:
    with recorded():
        wait(seconds)


@job("export", **FAIRNESS)
def export(tenant: int, seconds: float) -> None:
    with recorded():
        wait(seconds)


@job("report", timeout=1500)
def report(seconds: float) -> None:
    with recorded():
        wait(seconds)


@job("fetch")
async def fetch(seconds: float) -> None:
    with recorded():
        await asyncio.sleep(seconds)


@job("render")
def render(seconds: float) -> None:
    with recorded():
        current().compute(seconds)


@job("flaky", backoff=1)
def flaky(seconds: float) -> None:
    with recorded():
        wait(seconds)
        if current_event().attempt == 1 and seconds > 1:
            raise ConnectionError("the partner did not answer")


@job("hang", timeout=10, max_attempts=1)
def hang() -> None:
    """No exception ends it, as in a request without a timeout."""
    with recorded():
        while True:
            with contextlib.suppress(BaseException):
                time.sleep(86_400)


@assign_queue(SERIAL)
def serial(seconds: float) -> None:
    with recorded():
        wait(seconds)


@assign_queue("tick", every=PERIOD)
def tick(tick: Tick) -> None:
    with recorded(f"tick {round(tick.due.timestamp())}"):
        wait(0.5)


@job("sweep", every=PERIOD, timeout=60)
def sweep() -> None:
    """It takes longer than its period."""
    with recorded():
        wait(1.2 * PERIOD)
