"""Queues of ``shapes.py`` and ``pooled.py``, as users of ``postroom worker`` declare them: with ``@job``, and without
a concurrency. Their names and payloads are the same, so that one test can run under both commands."""

import asyncio
from typing import Any

from postroom import job

from .acts import ACTS, act, note

THREE_ATTEMPTS: dict[str, Any] = {"backoff": 0.02, "max_attempts": 3, "max_crashes": 2}
ONE_ATTEMPT: dict[str, Any] = {"max_attempts": 1, "max_crashes": 1}


def declare(name: str, **options: Any) -> None:
    @job(name, **options)
    def run(do: str = "ok", n: int | str | None = None, seconds: float = 0, gate: str = "gate") -> None:
        act({"do": do, "n": n, "seconds": seconds, "gate": gate})


declare("plain", **THREE_ATTEMPTS)
declare("threads", **THREE_ATTEMPTS)
declare("quick", timeout=0.4, **THREE_ATTEMPTS)
declare("timed_threads", timeout=1, **THREE_ATTEMPTS)
declare("unhurried", timeout=4, **THREE_ATTEMPTS)
declare("first", **ONE_ATTEMPT)
declare("hurried", timeout=0.2, **ONE_ATTEMPT)


@job("tasks", **THREE_ATTEMPTS)
async def tasks(do: str = "ok", n: int | str | None = None) -> None:
    note("begin", n=n)
    if do == "gate":
        await asyncio.to_thread(ACTS[do], {})
    else:
        ACTS[do]({})
    note("end", n=n)
