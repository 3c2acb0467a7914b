"""Async jobs and flows that hand their work to a thread, a pool or a subprocess, and reach their timeout there."""

import asyncio
import os
import subprocess
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from functools import cache, wraps
from multiprocessing import get_context

from asgiref.sync import sync_to_async

from postroom import AsyncRun, flow, job

from .acts import folder, gate, note

TWICE = {"timeout": 1, "max_attempts": 2, "backoff": 0.01}
threads = ThreadPoolExecutor(4)


@cache
def processes() -> ProcessPoolExecutor:
    return ProcessPoolExecutor(2, get_context("fork"))


def work(how: str) -> None:
    """Waits at the gate. Its cleanup is slow enough for a retry to overtake it."""
    note("work", n=how, did="begin")
    try:
        if how == "child of a thread":
            subprocess.run(["sleep", "60"], check=False)
        else:
            gate({})
    except BaseException as error:
        note("seen", n=how, error=type(error).__name__)
        time.sleep(0.3)
        raise
    finally:
        note("work", n=how, did="end")


async def offload(how: str) -> None:
    loop = asyncio.get_running_loop()
    match how:
        case "to_thread" | "child of a thread" | "step" | "decorated":
            await asyncio.to_thread(work, how)
        case "shared pool":
            await loop.run_in_executor(threads, work, how)
        case "own pool":
            with ThreadPoolExecutor() as pool:
                await loop.run_in_executor(pool, work, how)
        case "task group":
            async with asyncio.TaskGroup() as group:
                group.create_task(asyncio.to_thread(work, how))
        case "not awaited":
            loop.run_in_executor(None, work, how)
            await asyncio.sleep(60)
        case "sync_to_async":
            await sync_to_async(work)(how)
        case "shielded":
            await asyncio.shield(asyncio.to_thread(work, how))
        case "process pool":
            await loop.run_in_executor(processes(), work, how)


@job("offloads", concurrency=20, **TWICE)
async def offloads(how: str) -> None:
    try:
        await offload(how)
    except asyncio.CancelledError:
        note("cancelled", n=how)
        raise


@job("patient", concurrency=2)
async def patient(how: str) -> None:
    await offload(how)


@flow("steps", **TWICE)
async def steps(run: AsyncRun, how: str) -> None:
    await run.step(offload, how)


def plain_decorator(function):
    @wraps(function)
    def wrapper(how: str):
        return function(how)

    return wrapper


@job("decorated", **TWICE)
@plain_decorator
async def decorated(how: str) -> None:
    await offload(how)


def running_children(how: str) -> list[int]:
    file = folder() / f"pids-{how}"
    pids = map(int, file.read_text().split()) if file.exists() else ()
    return [pid for pid in pids if os.path.exists(f"/proc/{pid}/cwd")]  # noqa: PTH110 - A zombie has none.


@job("spawns", concurrency=20, **TWICE)
async def spawns(how: str) -> None:
    note("spawns", n=how, running=running_children(how))
    script = f"sleep 60 & echo $$ $! >> '{folder()}/pids-{how}'; wait"
    if how == "shell":
        child = await asyncio.create_subprocess_shell(script)
    else:
        prefix = "trap '' TERM; " if how == "stubborn" else ""
        child = await asyncio.create_subprocess_exec("sh", "-c", prefix + script, start_new_session=how == "session")
    try:
        await child.wait()
    finally:
        if how == "kills":
            child.kill()
        elif how == "waits":
            await child.wait()


@job("parent", max_attempts=1)
def parent() -> None:
    program = subprocess.Popen(["sleep", "60"])
    pooled = processes().submit(os.getpid).result()
    note("family", pids=[os.getpid(), program.pid, pooled])
    time.sleep(60)
