"""The threads to which async workers hand their blocking calls."""

import asyncio
import threading

from postroom.core.runtime.attempt import Attempt, running
from postroom.core.runtime.handler_loop import HandlerLoop
from testbed.waiting import TIMEOUT


def test_a_queue_with_many_calls_does_not_starve_another():
    released = threading.Event()

    def call_for(queue, function, *arguments):
        running.set(Attempt(queue, (), (), None, float, print))
        return asyncio.get_running_loop().run_in_executor(None, function, *arguments)

    async def main():
        waiting = [call_for("crawl", released.wait, TIMEOUT) for _ in range(40)]
        await call_for("lookup", released.set)
        return await asyncio.gather(*waiting)

    loop = HandlerLoop()
    assert all(loop.call(main))
    loop.close()
