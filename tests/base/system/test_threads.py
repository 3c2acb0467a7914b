"""Calls on daemon threads."""

import asyncio
import threading

import pytest

from postroom.base.system.threads import in_background
from testbed.waiting import TIMEOUT


def test_a_call_ends_normally_after_its_caller_has_stopped_waiting():
    may_end = threading.Event()
    call = in_background(lambda: may_end.wait(TIMEOUT))

    async def wait_briefly():
        await asyncio.wait_for(asyncio.wrap_future(call), 0.01)

    with pytest.raises(TimeoutError):
        asyncio.run(wait_briefly())
    may_end.set()
    assert call.result(TIMEOUT) is True
