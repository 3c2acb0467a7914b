"""Jobs with groups and priorities. A test declares its own before it starts a simulated worker."""

import asyncio
import time
from typing import Any

from postroom import job
from postroom.core.runtime.statements import StatementScope
from testbed.simulator.kernel import current

from .acts import note


def declare(name: str, seconds: float = 0, is_async: bool = False, cpu_seconds: float = 0, **options: Any) -> Any:
    def run(key: int = 0) -> None:
        note("begin", n=name)
        if (scope := StatementScope.current()) is not None:  # as if it had used the database
            scope.has_used_database = True
        if cpu_seconds:
            current().compute(cpu_seconds)
        time.sleep(seconds)

    async def run_async(key: int = 0) -> None:
        note("begin", n=name)
        await asyncio.sleep(seconds)

    return job(name, **options)(run_async if is_async else run)
