"""The queue names that Postroom reserves. Commands and brokers know them without importing their features."""

import re
from typing import Final

SCHEDULES: Final = "postroom.schedules"
"""The queue of the schedules that are set at run time."""
PENDING_SCHEDULES: Final = f"{SCHEDULES}:pending"
"""The queue name in the rows of those changes of schedules that are committed, but not applied yet."""
HELD_BACK_STEP: Final = "!-held-back"
"""The step of the row by which release 0.11 has held back a flow in a copy of a database."""
CONTROLS: Final = "postroom:controls"
"""The destination of changes to limits and pauses. The broker stores them at once, so it is not a real queue."""
ALL_QUEUES: Final = "*"
"""The name under which a broker stores the pause of all queues, also of those that do not exist yet."""
CELERY_PREFIX: Final = "celery."
"""Begins the names of the queues that stand for Celery's."""
BEAT_PREFIX: Final = "celery-beat."
"""Begins the names of the scheduled queues that stand for the entries of ``beat_schedule``."""
CELERY_RESULTS: Final = "celery-results"
"""The queue name in the rows of the result backend. It is no real queue."""


def celery_queue(name: str) -> str:
    """Returns the name of the queue that stands for Celery's queue ``name``. A character that Postroom does not allow
    there is replaced by its code, so ``mail:eu`` becomes ``celery.mail-3a-eu``."""
    # The second alternative keeps the name from ending in the reserved suffixes ".dead" and ".stream".
    return CELERY_PREFIX + re.sub(r"[^\w.-]|(?:^|\.)(?=(?:dead|stream)$)", _escape, name, flags=re.ASCII)


def _escape(match: re.Match[str]) -> str:
    return f"-{match[0].encode().hex()}-"


def records_starts(queue: str) -> bool:
    """Returns whether consumers record the starts of this queue's events, as they do for Celery's queues. The name
    decides, because a broker may have to prepare for that in a command that has not imported the application."""
    return queue.startswith((CELERY_PREFIX, BEAT_PREFIX))
