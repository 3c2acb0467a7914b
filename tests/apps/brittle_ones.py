"""Small queues that share an executor. A worker's start fails while there is a file ``away-NAME``. Its
constructor waits while there is ``slow-NAME``, and kills the process if there is ``fatal-NAME``."""

import os
import signal
import time
from typing import Any

from postroom import Queue, Worker, assign_queue

from .acts import Act, act, folder, note

HASTE: dict[str, Any] = {"backoff": 0.02, "max_attempts": 3, "max_crashes": 2}

sound: Queue[Act] = Queue("sound", Act, **HASTE)
mail: Queue[Act] = Queue("mail", Act, **HASTE)
sms: Queue[Act] = Queue("sms", Act, **HASTE)
letters: Queue[Act] = Queue("letters", Act, order_by="key", **HASTE)


class Brittle(Worker[Act]):
    """What it needs is another server."""

    name = ""

    def __init__(self) -> None:
        super().__init__()
        if (folder() / f"fatal-{self.name}").exists():
            os.kill(os.getpid(), signal.SIGKILL)
        while (folder() / f"slow-{self.name}").exists():
            time.sleep(0.1)

    def start(self) -> None:
        note("start", queue=self.name)
        why = folder() / f"away-{self.name}"
        if why.exists():
            raise ConnectionError(why.read_text())

    def consume(self, event: Act) -> None:
        act(event)

    def stop(self) -> None:
        note("stop", queue=self.name)


assign_queue(sound, recycle_events=203)(act)


@assign_queue(mail)
class Mail(Brittle):
    name = "mail"


@assign_queue(letters)
class Letters(Brittle):
    name = "letters"


@assign_queue(sms)
class Sms(Brittle):
    name = "sms"
