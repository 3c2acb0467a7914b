"""Runs a handler as an executor would."""

import asyncio
from collections.abc import Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from postroom.django import connections as postroom_connections


def run_as_executor(main: Coroutine[Any, Any, None]) -> None:
    """Runs a coroutine on an event loop in a new thread, as an executor does."""
    postroom_connections._idle.clear()
    with ThreadPoolExecutor(1) as thread:
        thread.submit(asyncio.run, main).result()
