"""A plain job, and jobs that fail, enqueue, write output or take a large argument."""

from postroom import current_job, job, write_output
from testbed.apps.record import record


@job
def plain(number: int) -> None:
    record(str(number))


@job(max_attempts=1)
def fail(number: int) -> None:
    record(str(number))
    raise ValueError(number)


@job(backoff=[0.001])
def fail_once(number: int) -> None:
    if current_job().attempt == 1:
        raise ValueError(number)
    record(str(number))


@job
def enqueue_another(number: int) -> None:
    plain.enqueue(number)


@job
async def aenqueue_another(number: int) -> None:
    await plain.aenqueue(number)


@job(keep_results=60)
def write_line(number: int) -> None:
    write_output("line")
    record(str(number))


@job
def take_text(number: int, text: str) -> None:
    record(str(number))
