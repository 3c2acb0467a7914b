"""The application that both workers run. Its tasks end as they are told to, and all their hooks are recorded."""

import asyncio
import contextlib
import os
import signal
import sys
import threading
import time
from typing import Any

import msgspec
from celery import Celery, Task, signals, states
from celery.backends.base import Backend, DisabledBackend
from celery.exceptions import Ignore, Reject, SoftTimeLimitExceeded

import postroom.celery  # noqa: F401 - the entry point does this where Postroom is installed
from testbed.apps.record import folder
from testbed.waiting import eventually

from .journal import note, read
from .programs import KINDS, Plan

ON_CELERY = os.environ["TASKS_BROKER"] != "postroom://"
UNLOCK = "celery.chord_unlock"

plan = msgspec.json.decode((folder() / "plan.json").read_bytes(), type=Plan)
subjects = {program.subject.id: program.subject.ending for program in plan.programs}


def route(name: str, args: Any, kwargs: Any, options: dict[str, Any], **_: Any) -> str | None:
    """Gives the task that polls a chord its own queue, so that the other queue empties even if a chord waits for
    ever. Celery routes that task by the name of the chord's body, with the header's results among the options."""
    return "chords" if "result" in options else None


app = Celery("differential", broker=os.environ["TASKS_BROKER"], backend=os.environ["TASKS_BACKEND"])
app.conf.update(task_routes=[route], task_track_started=plan.track_started, worker_lost_wait=1.0)


class Expected(Exception):
    pass


class Transient(Exception):
    pass


class Fatal(BaseException):
    pass


class Unpicklable(Exception):
    def __init__(self) -> None:
        super().__init__(threading.Lock())


ERRORS = {
    "raises": ValueError,
    "raises_expected": Expected,
    "raises_unpicklable": Unpicklable,
    "raises_base_exception": Fatal,
    "raises_cancelled_error": asyncio.CancelledError,
    "raises_memory_error": MemoryError,
    "ignores": Ignore,
    "autoretries_always": Transient,
    "on_failure_raises": ValueError,
}


class Recorded(Task):
    throws = (Expected,)
    autoretry_for = (Transient,)
    max_retries = 2
    default_retry_delay = 0.1

    def before_start(self, task_id: str, *_: Any) -> None:
        _handle(task_id, "before_start")

    def on_success(self, value: Any, task_id: str, *_: Any) -> None:
        _handle(task_id, "on_success", value)
        if subjects.get(task_id) == "killed_after_success" and _count(task_id, "run") == 1:
            os.kill(os.getpid(), signal.SIGKILL)

    def on_failure(self, error: BaseException, task_id: str, *_: Any) -> None:
        _handle(task_id, "on_failure", error)

    def on_retry(self, error: BaseException, task_id: str, *_: Any) -> None:
        _handle(task_id, "on_retry", error)

    def after_return(self, state: str, value: Any, task_id: str, *_: Any) -> None:
        _handle(task_id, "after_return", state, value)


def act(self: Task, *received: Any, ending: str) -> Any:
    request = self.request
    if ending.startswith(("soft_limit", "hard_limit", "terminated")):
        return _wait_for_interruption(request, received, ending)
    _note_run(request, received)
    if request.retries and ("retries" in ending or ending == "on_retry_raises"):
        # Celery publishes a retry before it stores RETRY, which could overwrite the outcome of this run.
        last = "task_failure" if ending == "on_retry_raises" and ON_CELERY else "task_postrun"
        eventually(lambda: _count(request.id, last) >= request.retries)
    if ending in ERRORS:
        raise ERRORS[ending]
    match ending:
        case "returns_unserialisable":
            return {1}
        case "is_replaced":
            return self.replace(self.si(ending="returns"))
        case "raises_system_exit" if _count(request.id, "run") == 1:  # Celery's worker could requeue it for ever
            sys.exit(3)
        case "raises_keyboard_interrupt" if _count(request.id, "run") == 1:
            raise KeyboardInterrupt
        case "rejects":
            raise Reject("no", requeue=False)
        case "requeues_once" if _count(request.id, "run") == 1:
            raise Reject("later", requeue=True)
        case "retries_once" | "on_retry_raises" if not request.retries:
            raise self.retry(exc=ValueError())
        case "retries_always":
            raise self.retry()
        case "killed_once" | "killed_twice" if _count(request.id, "run") <= 1 + (ending == "killed_twice"):
            os.kill(os.getpid(), signal.SIGKILL)
        case "exits_once" if _count(request.id, "run") == 1:
            os._exit(3)
    return request.id


for kind, options in KINDS.items():
    app.task(name=kind, base=Recorded, bind=True, **options)(act)


@app.task(name="callback", ignore_result=True)
def callback(value: Any, *, owner: str) -> None:
    note(owner, "callback", value)


@app.task(name="inline", ignore_result=True)
def inline_errback(request: Any, error: BaseException, traceback: Any, *, owner: str) -> None:
    note(owner, "errback", error)


@app.task(name="queued", bind=True, ignore_result=True)
def queued_errback(self: Task, task_id: str, *, owner: str) -> None:
    note(owner, "errback")


@app.task(name="barrier", ignore_result=True)
def barrier(name: str) -> None:
    (folder() / name).touch()


def _handle(task_id: str, handler: str, *details: object) -> None:
    note(task_id, handler, *details)
    if subjects.get(task_id) == f"{handler}_raises":
        raise LookupError(handler)


def _note_run(request: Any, received: tuple[Any, ...]) -> None:
    note(request.id, "run", list(received), f"retries={request.retries}")


def _count(task_id: str, what: str) -> int:
    return sum(fact[:2] == (task_id, what) for fact in read(folder()))


def _wait_for_interruption(request: Any, received: tuple[Any, ...], ending: str) -> str:
    caught = {"soft_limit_caught": SoftTimeLimitExceeded, "terminated_returns": BaseException}
    swallowed = {
        "soft_limit_swallowed": Exception,
        "terminated_swallows_errors": Exception,
        "terminated_hangs": BaseException,
    }
    unnoted = [received]
    with contextlib.suppress(caught.get(ending, ())):
        while True:
            with contextlib.suppress(swallowed.get(ending, ())):
                if unnoted:  # only here, because the client terminates the task as soon as it reads this
                    _note_run(request, unnoted.pop())
                while True:
                    time.sleep(0.1)
    return "caught"


def _on_signal(signal: Any, sender: Any, **sent: Any) -> None:
    request = sent.get("request")
    name = request.name if signal is signals.task_received else sender.name
    task_id = sent.get("task_id") or (request or sender.request).id
    if name in KINDS:
        details = [sent[key] for key in ("state", "result", "exception") if key in sent]
        note(task_id, signal.name, *details, *[key for key in ("terminated", "expired") if sent.get(key)])
    elif name == UNLOCK and signal is signals.task_postrun:
        note(task_id, sent["state"], file="polls")


for each in ("received", "prerun", "postrun", "success", "failure", "retry", "revoked", "internal_error"):
    getattr(signals, f"task_{each}").connect(_on_signal)


@signals.before_task_publish.connect
def _before_publish(properties: dict[str, Any], **_: Any) -> None:
    if ON_CELERY:  # RabbitMQ would delete an expired task before Celery's worker sees it
        properties.pop("expiration", None)


@signals.after_task_publish.connect
def _after_publish(sender: str, headers: dict[str, Any], **_: Any) -> None:
    if sender != "barrier":
        note(headers["id"], "published", file="polls" if sender == UNLOCK else "journal")


def _record_final_states(backend: type[Backend]) -> None:
    store_result = backend.store_result

    def recorded(self: Backend, task_id: str, result: Any, state: str, *args: Any, **kwargs: Any) -> Any:
        is_final = state in states.READY_STATES
        failures = {"backend_fails_once": 1, "backend_fails_twice": 2}.get(subjects.get(task_id, ""))
        if is_final and failures and _count(task_id, "backend_error") < failures:
            note(task_id, "backend_error")
            raise ConnectionError("the result backend is unavailable")
        stored = store_result(self, task_id, result, state, *args, **kwargs)
        if is_final:
            note(task_id, "stored", state)
        return stored

    backend.store_result = recorded


_record_final_states(Backend)
_record_final_states(DisabledBackend)
