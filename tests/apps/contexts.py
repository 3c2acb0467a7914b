"""Workers that set a context variable, and note what they found in it. A batch is one consume."""

from collections.abc import Iterator
from contextvars import ContextVar

from postroom import BatchWorker, DeadLetter, Queue, Worker, assign_queue, on_buried
from postroom.base.wire.event import Event
from postroom.core.queues.middleware import around_consume

from .acts import note

user: ContextVar[str] = ContextVar("user", default="nobody")
queue: ContextVar[str] = ContextVar("queue", default="none")
started: ContextVar[bool] = ContextVar("started", default=False)


def look(name: str) -> None:
    note("found", user=user.get(), queue=queue.get(), started=started.get())
    user.set(name)
    if name == "bad":
        raise ValueError(name)


@around_consume
def around(name: str, events: tuple[Event, ...]) -> Iterator[None]:
    queue.set(name)
    yield


single: Queue[str] = Queue("single", str, max_attempts=1)


@assign_queue(single)
class Single(Worker[str]):
    def start(self) -> None:
        started.set(True)

    def consume(self, event: str) -> None:
        look(event)


@assign_queue("threads", concurrency=2)
def threads(event: str) -> None:
    look(event)


@assign_queue("tasks", concurrency=2)
async def tasks(event: str) -> None:
    look(event)


@assign_queue("batches", batch_size=2, batch_seconds=0.01)
class Batches(BatchWorker[str]):
    def consume_batch(self, events: list[str]) -> None:
        look(events[0])


@on_buried
def first(letter: DeadLetter) -> None:
    look("the first function")


@on_buried
def second(letter: DeadLetter) -> None:
    look("the second function")
