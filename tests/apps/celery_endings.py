"""A Celery application whose tasks note every state, callback and signal, for simulated tests."""

import asyncio
import contextlib
import time

from celery import Celery, Task, signals
from celery.exceptions import Reject

from postroom.celery.backend import Backend

from .acts import ACTS, folder, note


class Unreliable(Backend):
    """Fails while the file ``backend-down`` exists."""

    def _store_result(self, task_id, result, state, *args, **kwargs):
        if (folder() / "backend-down").exists():
            raise ConnectionError("the backend is down")
        note("stored", n=task_id, state=state, error=result["exc_type"] if isinstance(result, dict) else None)
        return super()._store_result(task_id, result, state, *args, **kwargs)


app = Celery("shop", broker="postroom://", backend=f"{__name__}:Unreliable")


def ignore_everything(event):
    while True:
        with contextlib.suppress(BaseException):
            time.sleep(0.2)


def raising(error):
    def act(event):
        raise error

    return act


MORE_ACTS = {"deaf": ignore_everything, "base": raising(asyncio.CancelledError), "reject": raising(Reject)}


def perform(name, event):
    (MORE_ACTS.get(name) or ACTS[name])(event)


class Handlers(Task):
    def on_success(self, result, task_id, args, kwargs):
        perform(kwargs.get("handler", "ok"), kwargs)

    def on_failure(self, error, task_id, args, kwargs, info):
        perform(kwargs.get("handler", "ok"), kwargs)


def run(task, **event):
    note("begin", n=task.request.id)
    perform(event.get("do", "ok"), event)
    perform(event.get("then", "ok"), event)


work = app.task(run, name="work", bind=True, base=Handlers)
late = app.task(run, name="late", bind=True, base=Handlers, acks_late=True)


@app.task(name="say", ignore_result=True)
def say(what, n):
    note(what, n=n)


@signals.task_revoked.connect
def revoked(sender, request, **_):
    if sender.app is app:
        note("revoked", n=request.id)


def linked(n, task=work, **event):
    """Returns the signature of a task with the id ``n``, a callback and an errback."""
    return task.s(**event).set(task_id=n, link=[say.si("callback", n)], link_error=[say.si("errback", n)])
