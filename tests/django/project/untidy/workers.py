"""Workers that report what they find on their thread's connection, and then leave something there."""

import asyncio
import json
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.db import connection, transaction

from postroom import DeadLetter, Queue, Run, assign_queue, flow, on_buried


def ask(sql: str) -> Any:
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone()[0] if cursor.description else None


def break_connection() -> None:
    """Django does not notice it, because the statement does not pass its cursor."""
    with suppress(connection.Database.Error):
        connection.connection.cursor().execute("SELECT pg_terminate_backend(pg_backend_pid())")


def abort_transaction() -> None:
    with suppress(connection.Database.Error):
        connection.connection.cursor().execute("BEGIN; SELECT 1 / 0")


LEFTOVERS: dict[str, Callable[[], object]] = {
    "nothing": lambda: None,
    "tenant": lambda: connection.set_schema("acme") or ask("SELECT 1"),
    "attribute": lambda: setattr(connection, "customer", "acme"),
    "wrapper": lambda: connection.execute_wrappers.append(partial(lambda execute, *rest: execute(*rest))),
    "atomic": lambda: transaction.atomic().__enter__(),
    "autocommit": lambda: transaction.set_autocommit(False) or ask("SELECT 1"),
    "begin": lambda: ask("BEGIN"),
    "aborted": abort_transaction,
    "broken": break_connection,
}


def look_and_leave(number: int, leftovers: list[str]) -> None:
    try:
        connection_state = {
            "tenant": (connection.schema_name, ask("SHOW search_path")) != ("public", "public"),
            "attribute": hasattr(connection, "customer"),
            "wrapper": any(isinstance(each, partial) for each in connection.execute_wrappers),
            "atomic": connection.in_atomic_block,
            "autocommit": not connection.get_autocommit(),
            "begin": connection.connection.info.transaction_status != 0,
        }
    except Exception as error:  # noqa: BLE001 - the test shows it
        connection_state = {repr(error): True}
    with (settings.BASE_DIR / "found").open("a") as file:
        file.write(json.dumps([number, [name for name in connection_state if connection_state[name]]]) + "\n")
    for name in leftovers:
        with suppress(Exception):
            LEFTOVERS[name]()


async def from_async_code(event: dict[str, Any]) -> None:
    act = partial(look_and_leave, event["number"], event["leaves"])
    match event["thread"]:
        case "sync_to_async":
            await sync_to_async(act)()
        case "insensitive":
            await sync_to_async(act, thread_sensitive=False)()
        case "to_thread":
            await asyncio.to_thread(act)
        case "run_in_executor":
            await asyncio.get_running_loop().run_in_executor(None, act)


@assign_queue(Queue("untidy_sync", dict[str, Any], max_attempts=1))
def sync_worker(event: dict[str, Any]) -> None:
    match event["thread"]:
        case "own":
            look_and_leave(event["number"], event["leaves"])
        case "async_to_sync":
            async_to_sync(from_async_code)(event | {"thread": "sync_to_async"})
        case "asyncio.run":
            asyncio.run(from_async_code(event | {"thread": "sync_to_async"}))
    if event["fails"]:
        raise RuntimeError(event["number"])


@assign_queue(Queue("untidy_async", dict[str, Any], max_attempts=1), concurrency=3)
async def async_worker(event: dict[str, Any]) -> None:
    await from_async_code(event)
    if event["fails"]:
        raise RuntimeError(event["number"])


@flow("untidy_flow")
def steps(run: Run, event: dict[str, Any]) -> None:
    run.step(look_and_leave, event["number"], event["leaves"])


@on_buried
def buried(letter: DeadLetter) -> None:
    event = json.loads(letter.body)
    look_and_leave(-event["number"], event["leaves"])
