"""Workers that are recycled. They run only on the simulated machine, whose processes state their own memory."""

import os
import time

from postroom import Queue, Worker, assign_queue
from testbed.simulator.kernel import current

from .acts import Act, act, folder, note

leaking: Queue[Act] = Queue("leaking", Act, max_attempts=1)
connected: Queue[Act] = Queue("connected", Act)


@assign_queue(leaking, recycle_memory=100)
def leak(event: Act) -> None:
    current().process.memory += 100
    act(event)


@assign_queue(connected, recycle_events=3)
class Connected(Worker[Act]):
    """Its start fails while the file exists that the variable ``AWAY`` names. Its stop takes five seconds."""

    def start(self) -> None:
        if (folder() / os.environ.get("AWAY", "never")).exists():
            raise ConnectionError("the server is away")

    def consume(self, event: Act) -> None:
        act(event)

    def stop(self) -> None:
        time.sleep(5)
        note("stopped")
