"""Detects an ``asyncio.timeout`` in an async flow. Suspending the flow unwinds the block, so it would never fire."""

import gc
from itertools import pairwise
from types import CoroutineType
lazy import asyncio


async def is_under_timeout(coroutine: object) -> bool:
    """Returns whether a flow's coroutine, that of the current task, or one that they await, is inside ``async with
    asyncio.timeout(…)`` or ``asyncio.wait_for``. It does not see a timeout that an exit stack or another context
    manager has entered."""
    # A coroutine shows what it refers to only while it is suspended.
    answers: list[bool] = []
    task = asyncio.current_task()
    task_coroutine = None if task is None else task.get_coro()
    asyncio.get_running_loop().call_soon(
        lambda: answers.append(_has_timeout(coroutine) or _has_timeout(task_coroutine))
    )
    while not answers:
        await asyncio.sleep(0)
    return answers[0]


def _has_timeout(coroutine: object) -> bool:
    """Returns whether a suspended coroutine, or one that it awaits, is inside an ``asyncio.timeout`` with a deadline.
    It looks for the ``__aexit__`` that an ``async with`` holds, followed by its object, until its block ends."""
    exit_method = asyncio.Timeout.__aexit__
    while isinstance(coroutine, CoroutineType):
        referents = gc.get_referents(coroutine)
        timeouts = [following for function, following in pairwise(referents) if function is exit_method]
        if any(type(referent) is asyncio.Timeout and referent.when() is not None for referent in timeouts):
            return True
        coroutine = coroutine.cr_await
    return False
