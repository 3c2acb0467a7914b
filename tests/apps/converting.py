"""Jobs for the simulated machine that first download, and only then need their memory."""

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager

from postroom import job
from testbed.simulator.kernel import current

from .sized import noted

SIZE = 150_000_000


@contextmanager
def allocated(size: int) -> Iterator[None]:
    process = current().process
    process.memory += size
    try:
        yield
    finally:
        process.memory -= size


def declare(name: str, **options: object) -> None:
    @job(name, max_attempts=1, **options)
    def convert(download: float = 8, conversion: float = 10, size: int = SIZE, fails: bool = False) -> None:
        with noted():
            time.sleep(download)
            if fails:
                raise ConnectionError
            with allocated(size):
                time.sleep(conversion)


@job
async def convert_async(download: float = 8, conversion: float = 10) -> None:
    with noted():
        await asyncio.sleep(download)
        with allocated(SIZE):
            await asyncio.sleep(conversion)


declare("convert")
declare("convert_fixed", concurrency=8)
for number in range(16):
    declare(f"convert{number}")
