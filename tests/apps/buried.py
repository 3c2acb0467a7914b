"""The queues of ``shapes.py``, with hooks that are called for each dead letter."""

import os
import signal
import time

from postroom import DeadLetter, Queue, assign_queue, on_buried

from . import shapes  # noqa: F401  # declares most queues
from .acts import Act, folder, gate, note

last: Queue[Act] = Queue("last", Act, max_attempts=1)


@assign_queue(last)
def fails_at_the_gate(event: Act) -> None:
    note("begin")
    gate(event)
    raise ValueError("it does not work")


@on_buried
def raises(letter: DeadLetter) -> None:
    raise ValueError("this function is broken")


@on_buried
def note_letter(letter: DeadLetter) -> None:
    note("buried", n=letter.id, queue=letter.queue, payload=str(letter.payload), reason=letter.reason)
    todo = letter.payload.get("hook") if isinstance(letter.payload, dict) else None
    if todo == "hang":
        time.sleep(60)
    elif todo == "crash once" and not (folder() / "crashed").exists():
        (folder() / "crashed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    elif todo == "gate":
        gate({})
    note("told", n=letter.id, traceback=letter.traceback, attempts=letter.attempts, crashes=letter.crashes)
