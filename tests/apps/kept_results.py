"""Queues whose results are kept."""

from postroom import Queue, assign_queue

from .acts import Act, act


@assign_queue(Queue("numbers", Act), keep_results=600, concurrency=4)
def number(event: Act) -> int:
    act(event)
    return int(event["n"])


@assign_queue(Queue("async_numbers", Act), keep_results=600)
async def async_number(event: Act) -> int:
    return int(event["n"])
