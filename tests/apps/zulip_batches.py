"""A processor in Zulip's style whose failed batches do not run again."""

import contextlib
import time

from postroom import Queue, current_events
from postroom.zulip import LoopQueueProcessingWorker, assign_queue
from tests.apps.acts import ACTS, Act, note

Queue("mails", max_attempts=3, backoff=0.01)


def swallow_anything(payload: Act) -> None:
    while True:
        with contextlib.suppress(Exception):
            time.sleep(0.2)


ACTIONS = ACTS | {"swallow anything": swallow_anything}


@assign_queue("mails")
class Mails(LoopQueueProcessingWorker):
    MAX_CONSUME_SECONDS = 1

    def consume_batch(self, events: list[Act]) -> None:
        for payload, event in zip(events, current_events(), strict=True):
            ACTIONS[payload.get("do", "ok")](payload)
            note("sent", n=payload.get("n"))
            if payload.get("is_marked_done"):
                event.done()
