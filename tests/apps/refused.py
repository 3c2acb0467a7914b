"""Queues whose workers call an API that refuses the first call."""

import time

from postroom import Queue, Retry, assign_queue

from .acts import Act, folder, note


def call(event: Act) -> None:
    note("begin", n=event["n"])
    if "after" in event and not (folder() / "refused").exists():
        (folder() / "refused").touch()
        raise Retry("429", after=event["after"], hold=True, max_attempts=event.get("max_attempts"))
    time.sleep(event.get("seconds", 0))
    note("end", n=event["n"])


assign_queue(Queue("plain", Act), concurrency=1)(call)
assign_queue(Queue("limited", Act, limit=1))(call)
assign_queue(Queue("by_key", Act, limit=1, limit_by="key"))(call)
assign_queue(Queue("ordered", Act, order_by="key"))(call)
