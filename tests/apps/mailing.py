"""Batch workers that send in a loop, and say which events are done."""

import asyncio

from postroom import BatchWorker, Queue, assign_queue, current_events

from .acts import ACTS, Act, note


@assign_queue(Queue("mails", Act, max_attempts=1), timeout=2)
class Mails(BatchWorker[Act]):
    def consume_batch(self, events: list[Act]) -> None:
        for mail, event in zip(events, current_events(), strict=True):
            ACTS[mail["do"]](mail)
            note("sent", n=mail["n"])
            event.done()


@assign_queue(Queue("async_mails", Act, max_attempts=1), timeout=2)
class AsyncMails(BatchWorker[Act]):
    async def consume_batch(self, events: list[Act]) -> None:
        for mail, event in zip(events, current_events(), strict=True):
            if mail["do"] == "sleep":
                await asyncio.sleep(60)
            ACTS[mail["do"]](mail)
            note("sent", n=mail["n"])
            event.done()
