"""What a live server tells the application about its users."""

import asyncio
from typing import Any

import pytest

from postroom import Queue
from postroom.core.runtime import runtime
from postroom.live import presence
from testbed.waiting import PATIENCE


def test_who_stays_connected_is_reported_again(postroom: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("LOOK_EVERY", "REPEAT_EVERY", "AWAY_AFTER"):
        monkeypatch.setattr(presence, name, 0.01)
    users = ["7", ""]

    async def listen() -> None:
        reporting = asyncio.create_task(presence.report(lambda: users))
        async with asyncio.timeout(PATIENCE):
            while len(postroom.published(queue)) < 3:
                await asyncio.sleep(0.01)
            users.clear()
            while not postroom.published(queue)[-1]["left"]:
                await asyncio.sleep(0.01)
        reporting.cancel()

    before = runtime.swap(runtime.current().copy())
    queue = Queue("presence", dict[str, Any])
    asyncio.run(listen())
    runtime.swap(before)
