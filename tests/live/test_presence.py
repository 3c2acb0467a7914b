"""A live server reports to the application which users are connected and which have left."""

import asyncio
from typing import Any

import pytest

from postroom import Queue
from postroom.core.runtime import runtime
from postroom.live import presence
from testbed.waiting import TIMEOUT

USER = "7"
ANONYMOUS = ""  # a client whose token names no user; it is never reported
REPEATS = 3
INTERVAL = 0.01  # seconds


def test_a_user_is_reported_repeatedly_until_they_leave(postroom: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("LOOK_EVERY", "REPEAT_EVERY", "AWAY_AFTER"):
        monkeypatch.setattr(presence, name, INTERVAL)

    async def stay_then_leave(queue: Queue[dict[str, Any]]) -> None:
        connected_users = [USER, ANONYMOUS]
        reporter = asyncio.create_task(presence.report(lambda: connected_users))
        try:
            async with asyncio.timeout(TIMEOUT):
                while len(postroom.published(queue)) < REPEATS:
                    await asyncio.sleep(INTERVAL)
                connected_users.clear()
                while not postroom.published(queue)[-1]["left"]:
                    await asyncio.sleep(INTERVAL)
        finally:
            reporter.cancel()

    # The queue is declared in a copy of the runtime, so that later tests do not see it.
    original_runtime = runtime.swap(runtime.current().copy())
    try:
        queue = Queue("presence", dict[str, Any])
        asyncio.run(stay_then_leave(queue))
        *earlier_reports, last_report = (report for report in postroom.published(queue) if "stopped" not in report)
    finally:
        runtime.swap(original_runtime)

    assert len(earlier_reports) >= REPEATS
    for report in earlier_reports:
        assert (report["came"], report["left"]) == ([USER], [])
    assert (last_report["came"], last_report["left"]) == ([], [USER])


def test_a_server_that_stops_says_so(postroom: Any) -> None:
    async def stop_while_connected(queue: Queue[dict[str, Any]]) -> None:
        reporter = asyncio.create_task(presence.report(lambda: [USER]))
        async with asyncio.timeout(TIMEOUT):
            while not postroom.published(queue):
                await asyncio.sleep(INTERVAL)
        reporter.cancel()
        await asyncio.wait([reporter])

    original_runtime = runtime.swap(runtime.current().copy())
    try:
        queue = Queue("presence", dict[str, Any], order_by="server")
        asyncio.run(stop_while_connected(queue))
        first, last = postroom.published(queue)
    finally:
        runtime.swap(original_runtime)

    assert last == {"server": first["server"], "came": [], "left": [], "stopped": True}
