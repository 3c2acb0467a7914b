"""Each kind of handler, which fails in the way that its payload names."""

import asyncio
import json
import logging
import os
import subprocess
import sys
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NoReturn
from urllib.parse import quote, urlencode

import pydantic
from django.conf import settings
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import ConsoleSpanExporter, SimpleSpanProcessor

from postroom import (
    AsyncRun,
    BatchWorker,
    Bury,
    DeadLetter,
    Drop,
    Queue,
    Retry,
    Run,
    Secret,
    assign_queue,
    current_event,
    flow,
    job,
    on_buried,
)
from postroom.base.exception_text import MAX_TRACEBACK_LENGTH
from postroom.errors import StepFailed

from .markers import PART_LENGTH, marker

log = logging.getLogger("shop")

provider = TracerProvider()
provider.add_span_processor(
    SimpleSpanProcessor(ConsoleSpanExporter(out=(settings.FOLDER / "spans").open("a", buffering=1)))
)
trace.set_tracer_provider(provider)

WAYS = ("raise", "chain", "group", "note", "program", "exit", "retry", "bury", "drop", "log", "thread", "long")


@dataclass
class Login:
    password: Secret


class Account(pydantic.BaseModel):
    password: pydantic.SecretStr


class Order(pydantic.BaseModel):
    way: str
    secret: Secret
    text: pydantic.SecretStr
    key: pydantic.SecretBytes
    generic: pydantic.Secret[dict[str, str]]
    account: Account
    login: Login
    items: dict[str, list[Secret]]

    @pydantic.model_validator(mode="after")
    def check(self) -> Order:
        if self.way == "validate" and "IS_WORKER" in os.environ:
            fail("raise", self.revealed())
        return self

    def revealed(self) -> list[Any]:
        secrets = (self.secret, self.text, self.key, self.account.password, self.login.password, self.items["a"][0])
        return [self.generic.get_secret_value()["token"], *(secret.get_secret_value() for secret in secrets)]


def order(way: str) -> Order:
    return Order(
        way=way,
        secret=marker("secret"),
        text=marker("text"),
        key=marker("bytes").encode(),
        generic={"token": marker("generic")},
        account=Account(password=marker("model")),
        login=Login(Secret(marker("record"))),
        items={"a": [marker("item")]},
    )


def fail(way: str, values: list[Any]) -> NoReturn:
    texts = [value.decode() if isinstance(value, bytes) else value for value in values]
    text = f"{way}: {' '.join(map(quote, values))} {urlencode({'key': values}, doseq=True)}"
    match way:
        case "chain":
            raise RuntimeError(way) from ValueError(values)
        case "group":
            raise ExceptionGroup(text, [KeyError(values[0]), ValueError(json.dumps(texts))])
        case "note":
            error = RuntimeError(way)
            error.add_note(" ".join(texts))
            raise error
        case "program":
            subprocess.run(["/bin/false", *texts], check=True)
        case "exit":
            sys.exit(text)
        case "retry" if current_event().attempt == 1:
            raise Retry(text, after=0, max_attempts=2)
        case "bury":
            raise Bury(text)
        case "drop":
            raise Drop(text)
        case "log":
            log.warning("calling with %r", values)
            log.error("%s", text, exc_info=ValueError(text), stack_info=True)
        case "thread":
            thread = threading.Thread(target=fail, args=("raise", values))
            thread.start()
            thread.join()
        case "long":  # Wherever this is truncated, the cut goes through a secret.
            raise ValueError(*(texts * (MAX_TRACEBACK_LENGTH // PART_LENGTH // len(texts))))
        case "timeout":
            try:
                raise ValueError(text)
            except ValueError:
                while True:
                    time.sleep(0.01)
    raise ValueError(text)


OPTIONS: dict[str, Any] = {"max_attempts": 1, "keep_details": True}


@job(**OPTIONS, keep_results=600)
def plain(order: Order) -> None:
    fail(order.way, order.revealed())


@job(**OPTIONS, timeout=0.5)
def slow(order: Order) -> None:
    fail("timeout", order.revealed())


@job(**OPTIONS, keep_results=600)
async def awaited(order: Order) -> None:
    await asyncio.to_thread(fail, order.way, order.revealed())


@job(**OPTIONS, once=True)
def once(token: Secret, text: pydantic.SecretStr) -> None:
    fail("raise", [token.get_secret_value(), text.get_secret_value()])


questions = Queue("questions", Order, max_attempts=1)
batches = Queue("batches", Account, max_attempts=1)
async_batches = Queue("async_batches", Account, max_attempts=1)


@assign_queue(questions)
def answer(order: Order) -> None:
    fail(order.way, order.revealed())


@assign_queue(batches, batch_size=2)
class Batches(BatchWorker[Account]):
    def consume_batch(self, events: list[Account]) -> None:
        fail("log", [account.password.get_secret_value() for account in events])


@assign_queue(async_batches, batch_size=2)
class AsyncBatches(BatchWorker[Account]):
    async def consume_batch(self, events: list[Account]) -> None:
        fail("log", [account.password.get_secret_value() for account in events])


def log_in() -> Account:
    return Account(password=marker("result"))


def call(account: Account) -> None:
    fail("chain", [account.password.get_secret_value()])


def call_with_text(*texts: str) -> None:
    fail("note", list(texts))


def process(order: Order) -> None:
    fail(order.way, order.revealed())


@flow(**OPTIONS)
def steps(run: Run, order: Order) -> None:
    password = run.step(log_in).password.get_secret_value()
    code = run.wait_for("code", type=pydantic.SecretStr).get_secret_value()
    with suppress(StepFailed):
        run.step(process, order)
    with suppress(StepFailed):
        run.step(call, Account(password=marker("argument")))
    run.each(process, [order], return_exceptions=True)
    run.each(plain, [order], return_exceptions=True)
    run.step(call_with_text, password, code)


@flow(**OPTIONS)
async def async_steps(run: AsyncRun, order: Order) -> None:
    password = (await run.step(log_in)).password.get_secret_value()
    await run.each(process, [order], return_exceptions=True)
    with suppress(StepFailed):
        await run.step(call, Account(password=marker("argument")))
    fail("raise", [password, *order.revealed()])


@on_buried
def note_letter(letter: DeadLetter) -> None:
    with (settings.FOLDER / "letters").open("a") as file:
        print(letter.queue, repr(letter.reason), repr(letter.traceback), file=file)
