"""Jobs whose run time, CPU time and memory are known."""

import asyncio
import os
import subprocess
import sys
import time

from postroom import job


def burn(seconds: float) -> None:
    end = time.thread_time() + seconds
    while time.thread_time() < end:
        pass


@job
def compute(seconds: float) -> None:
    burn(seconds)


@job
def wait(seconds: float) -> None:
    time.sleep(seconds)


@job
async def compute_async(seconds: float) -> None:
    burn(seconds)


@job
async def wait_async(seconds: float) -> None:
    await asyncio.sleep(seconds)


@job
async def compute_on_thread(seconds: float) -> None:
    await asyncio.to_thread(burn, seconds)


@job
def compute_in_child(seconds: float) -> None:
    subprocess.run([sys.executable, "-Sc", f"import time\nwhile time.process_time() < {seconds}: pass"], check=True)


@job(max_attempts=1)
def compute_and_fail(seconds: float) -> None:
    burn(seconds)
    raise ValueError("in vain")


@job(max_crashes=1)
def wait_and_crash(seconds: float) -> None:
    time.sleep(seconds)
    os._exit(1)


@job
def allocate(size: int) -> None:
    _ = b"x" * size


@job
async def allocate_async(size: int) -> None:
    _ = b"x" * size
