"""Jobs that share an executor of the simulated machine when it dies."""

import asyncio
import os
import signal
import time

from postroom import job
from testbed.simulator.kernel import current

from .acts import note


def work(n: int | str, seconds: float = 10.0, crashes: bool = False, memory: int = 0) -> None:
    process = current().process
    note("begin", n=n)
    process.memory += memory
    time.sleep(seconds)
    if crashes:
        os.kill(os.getpid(), signal.SIGSEGV)
    process.memory -= memory
    note("end", n=n)


job("elastic")(work)
job("declared", concurrency=16)(work)
job("rare", max_crashes=1)(work)


@job("awaits")
async def awaits(n: int) -> None:
    note("begin", n=n)
    await asyncio.sleep(10)
    note("end", n=n)
