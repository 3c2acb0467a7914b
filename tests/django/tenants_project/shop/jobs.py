import asyncio
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.db import connection
from django_tenants.utils import schema_context

from postroom import (
    AsyncRun,
    BatchWorker,
    Bury,
    DeadLetter,
    Queue,
    Run,
    assign_queue,
    current_event,
    flow,
    job,
    on_buried,
)
from shop.models import Owner
from shop.notes import anote, note


@job
def plain(schema: str, place: str = "plain") -> None:
    note(schema, place)


@job(backoff=0.01)
def retried(schema: str) -> None:
    if current_event().attempt == 1:
        raise ValueError("the first attempt fails")
    note(schema, "retry")


@job(once=True)
def once(schema: str) -> None:
    note(schema, "once")


@job
def parent(schema: str) -> None:
    plain.enqueue(schema, "child")
    plain.with_options(outbox=False).enqueue(schema, "child without outbox")
    async_to_sync(plain.aenqueue)(schema, "child through async_to_sync")


@job
def selecting(schema: str) -> None:
    with schema_context(schema):
        plain.enqueue(schema, "child in a selected schema")


@job
async def waiting(schema: str) -> None:
    await anote(schema, "async")
    await asyncio.to_thread(note, schema, "to_thread")
    await asyncio.get_running_loop().run_in_executor(None, note, schema, "run_in_executor")
    await sync_to_async(note, thread_sensitive=False)(schema, "any thread")
    await plain.aenqueue(schema, "child of async")
    await plain.with_options(outbox=False).aenqueue(schema, "child of async without outbox")


@dataclass
class Validated:
    schema: str
    is_published: bool = False

    def __post_init__(self) -> None:
        if self.is_published:
            note(self.schema, "validator")


@assign_queue(Queue("validated", Validated))
def validated(event: Validated) -> None:
    pass


@job(max_attempts=1)
def failing(schema: str) -> None:
    raise Bury("it always fails")


@on_buried
def when_buried(letter: DeadLetter) -> None:
    note(letter.payload["schema"], "on_buried")
    child.enqueue(letter.payload["schema"], letter.headers.get("tenant"))


@on_buried
async def when_buried_async(letter: DeadLetter) -> None:
    await anote(letter.payload["schema"], "async on_buried")


@job
def child(schema: str, name: str | None) -> None:
    assert current_event().headers.get("tenant") == name
    note(schema, "child of on_buried")


def step(schema: str, place: str) -> None:
    note(schema, place)


@flow
def inner(run: Run, schema: str) -> None:
    run.step(step, schema, "child flow")


@flow
def outer(run: Run, schema: str) -> None:
    run.step(step, schema, "step")
    run.once(step, schema, "once step")
    run.all(partial(step, schema, "parallel step"), partial(inner, schema))
    run.sleep(0.01)
    run.step(step, schema, "step after a sleep")


@flow
def chat(run: Run, turn: int) -> None:
    if turn == 0:
        run.restart(1)
    run.wait_for("message")


@flow
async def async_flow(run: AsyncRun, schema: str) -> None:
    await run.step(anote, schema, "async step")
    await run.step(step, schema, "plain step of an async flow")


@assign_queue(Queue("batches", dict[str, str], max_attempts=1), batch_size=10)
class Batches(BatchWorker[dict[str, str]]):
    def consume_batch(self, events: list[dict[str, str]]) -> None:
        if any("fails" in event for event in events):
            raise ValueError("one job fails")
        for event in events:
            note(event["schema"], "batch")


@assign_queue("async_batches", batch_size=10)
class AsyncBatches(BatchWorker[dict[str, str]]):
    async def consume_batch(self, events: list[dict[str, str]]) -> None:
        for event in events:
            await anote(event["schema"], "async batch")


@assign_queue("owner")
def owner(event: int) -> str:
    return str(Owner.objects.get().name)


_met: list[None] = []


@job(concurrency=100, timeout=20)
async def meeting(size: int) -> None:
    """Waits until so many of its kind are running. The last one counts the database's connections."""
    _met.append(None)
    if len(_met) == size:
        await sync_to_async(_count_connections)()
    while not Path(settings.BASE_DIR, "connections").exists():
        await asyncio.sleep(0.01)


def _count_connections() -> None:
    with connection.cursor() as cursor:
        cursor.execute("SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()")
        Path(settings.BASE_DIR, "connections").write_text(str(cursor.fetchone()[0]))
