"""Tasks, as any Django application declares them."""

import os
import signal
import time
from typing import Any

from django.tasks import TaskContext, task
from django.utils import translation

from postroom import Bury, NeedsNewerCode, Retry, RetryRule, Secret
from postroom.processors.tasks.models import StoredResult

attempts: list[int] = []


@task
def add(a: int, b: int = 0) -> int:
    return a + b


@task
def sync_shop(shop: str, token: Secret | None = None) -> None: ...


@task
async def add_async(a: int, b: int) -> int:
    return a + b


@task
def fail() -> None:
    raise ValueError("not today")


@task(takes_context=True)
def fail_once(context: "TaskContext[Any, Any]", how: str = "raise") -> str:  # noqa: UP037
    attempts.append(context.attempt)
    if context.attempt == 1 and how == "die":
        os.kill(os.getpid(), signal.SIGKILL)
    if context.attempt == 1:
        raise ValueError("not yet")
    return context.task_result.id


@task
def die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


@task
def give_up() -> None:
    raise Bury("there is no such customer")


@task
def wait_once() -> int:
    attempts.append(0)
    if len(attempts) == 1:
        raise Retry("busy", after=5)
    return len(attempts)


@task
def find(key: int) -> None:
    StoredResult._default_manager.get(pk=key)


@task
def connect() -> None:
    raise ConnectionRefusedError


@task
def wait_twice() -> None:
    raise Retry("busy", after=5, max_attempts=2)


@task(backend="eager")
def translate() -> str:
    translation.activate("de")
    return translation.get_language()


@task
def return_object() -> object:
    return object()


@task(backend="unstored")
def forgettable(seconds: float = 0) -> None:
    time.sleep(seconds)


def no_task() -> None:
    raise AssertionError("this is no task, so it never runs")


def fail_with(context: "TaskContext[Any, Any]", error: str) -> None:  # noqa: UP037
    attempts.append(context.attempt)
    raise {"value": ValueError, "key": KeyError, "connection": ConnectionError}[error]("not today")


_rules = {KeyError: RetryRule(max_attempts=1)}
_with_options: Any = task  # The stubs know no options.
fail_with = _with_options(takes_context=True, max_attempts=5, backoff=0, timeout=7, retry_rules=_rules)(fail_with)


@task
def raise_in_group(kind: str) -> None:
    attempts.append(0)
    errors = {
        "retry": Retry("busy", after=5),
        "newer": NeedsNewerCode("unknown plan"),
        "bury": Bury("there is no such customer"),
        "dropping rule": StoredResult.DoesNotExist(),
        "patient rule": ConnectionRefusedError(),
    }
    if len(attempts) <= 5:
        raise ExceptionGroup("unhandled errors in a TaskGroup", [errors[kind]])
