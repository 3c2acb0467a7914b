"""A Celery application beside a queue of Postroom, for simulated tests, which may change its settings."""

import time
from datetime import UTC, datetime

from celery import Celery

from postroom import Queue, assign_queue

from .acts import ACTS, Act, act, note

app = Celery("shop", broker="postroom://")
app.now = lambda: datetime.fromtimestamp(time.time(), UTC)  # ``datetime.now`` is not simulated

assign_queue(Queue("payments", Act, max_attempts=1))(act)


@app.task(name="work")
def work(**event: object) -> None:
    note("begin", n=event.get("n"))
    ACTS[event.get("do", "ok")](event)
    note("end", n=event.get("n"))
