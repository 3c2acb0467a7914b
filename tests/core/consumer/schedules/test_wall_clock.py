"""All tasks that sleep until a time of day share one timer."""

import asyncio
import time

from postroom.core.consumer.schedules import wall_clock
from postroom.core.consumer.schedules.wall_clock import WallClock
from testbed.waiting import TIMEOUT


def test_a_clock_that_is_set_forward_wakes_those_whose_time_has_come(monkeypatch):
    monkeypatch.setattr(wall_clock, "MAX_SLEEP", 0.01)

    async def skip_two_hours():
        clock = WallClock()
        daily, cancelled, hourly = (asyncio.create_task(clock.sleep(seconds)) for seconds in (86400, 60, 3600))
        await asyncio.wait_for(clock.sleep(0.01), TIMEOUT)
        assert not hourly.done()
        cancelled.cancel()
        later = time.time() + 7200
        monkeypatch.setattr(time, "time", lambda: later)
        await asyncio.wait_for(hourly, TIMEOUT)
        assert not daily.done()

    asyncio.run(skip_two_hours())
