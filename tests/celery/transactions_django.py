"""A Django project in one file, which ``test_transactions.py`` runs. It ends with an error if an assertion fails."""

import asyncio
import logging
import os
from contextlib import suppress

import django
import pytest
from celery import Celery, Task, chain, chord
from django.conf import settings
from django.core import checks
from django.core.management import call_command
from django.db import transaction

import postroom.celery  # noqa: F401 - registers postroom://
from postroom.errors import PostroomError
from postroom.testing.room import open_room


class Router:
    def allow_migrate(self, db, app_label, **hints):
        return db == "default"


FOLDER = os.environ["STAGE_FOLDER"]
settings.configure(
    INSTALLED_APPS=["postroom.django"],
    DATABASES={
        alias: {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{FOLDER}/{alias}.db"}
        for alias in ("default", "replica")
    },
    DATABASE_ROUTERS=[Router()],
    POSTROOM={"CELERY": "__main__:app"},
)
app = Celery(
    broker="postroom://", backend="postroom.celery.backend:Backend", task_cls="celery.contrib.django.task:DjangoTask"
)
recorded_words = []


@app.task
def record(word):
    recorded_words.append(word)
    return word


@app.task(outbox=False)
def report(word):
    recorded_words.append(word)


def locking_task(module, name, **options):
    """Returns a task whose base has the name of a class of celery-once or celery-singleton."""

    def run(word):
        recorded_words.append(word)

    base = type(name, (Task,), {"__module__": module})
    return app.task(base=base, name=f"{name}{len(options)}", **options)(run)


once = locking_task("celery_once.tasks", "QueueOnce")
singleton = locking_task("celery_singleton.singleton", "Singleton")
joining_singleton = locking_task("celery_singleton.singleton", "Singleton", outbox=True)


@app.task(bind=True)
def retrying(self):
    with transaction.atomic():
        record.delay(f"try {self.request.retries}")
        if not self.request.retries:
            raise self.retry(countdown=60)


@app.task(bind=True)
def replacing(self):
    with transaction.atomic():
        raise self.replace(chain(record.si("new 1"), record.si("new 2")))


@app.task
def failing():
    raise KeyError


class Chat(logging.Handler):
    def emit(self, entry):
        record.delay(entry.getMessage())


def drain():
    """Runs the waiting tasks, and returns the words that were recorded since the last call."""
    room.drain()
    words = list(recorded_words)
    recorded_words.clear()
    return words


django.setup()
call_command("migrate", verbosity=0)
with open_room() as room:
    with suppress(KeyError), transaction.atomic():
        record.delay("rolled back")
        record.delay_on_commit("rolled back too")
        report.delay("task's way out")
        record.apply_async(["call's way out"], outbox=False)
        raise KeyError
    assert drain() == ["task's way out", "call's way out"]

    with suppress(KeyError), transaction.atomic():
        once.delay("once")
        singleton.delay("singleton")
        joining_singleton.delay("rolled back")
        raise KeyError
    assert drain() == ["once", "singleton"]

    logging.getLogger("shop").addHandler(Chat())
    with suppress(KeyError), transaction.atomic():
        try:
            raise ValueError
        except ValueError:
            record.delay("about another exception")
        try:
            raise ConnectionError
        except ConnectionError as error:
            logging.getLogger("shop").exception("logged")
            record.delay("reported")
            record.apply_async(["rolled back"], outbox=True)
            assert drain() == ["logged"]
            raise KeyError from error
    assert drain() == ["reported"]

    with transaction.atomic():
        with suppress(KeyError), transaction.atomic():
            try:
                raise KeyError
            except KeyError:
                record.delay("savepoint")
                raise
        try:
            raise KeyError
        except KeyError:
            record.delay("recovered")
        assert drain() == ["savepoint"]
    assert drain() == ["recovered"]

    with transaction.atomic():
        try:
            raise KeyError
        except KeyError:
            record.delay("handled")
            transaction.set_rollback(True)
            record.delay("doomed")
    assert drain() == ["doomed", "handled"]

    with transaction.atomic():
        result = record.delay("committed")
        record.delay_on_commit("on commit")
        record.apply_async(["revoked"], countdown=7 * 86400).revoke()
        with pytest.raises(PostroomError, match="when this transaction commits"):
            result.get(timeout=5)
    assert drain() == ["committed", "on commit"]
    with transaction.atomic():
        assert result.get(timeout=5) == "committed"

    with transaction.atomic():
        chord_result = chord([record.s("header"), record.s("revoked").set(task_id="part")], record.s())()
        app.control.revoke("part")
    assert (drain(), chord_result.state) == (["header"], "FAILURE")

    record.apply_async(["elsewhere"], queue="first-named-here")
    assert drain() == ["elsewhere"]
    failing.delay()
    with pytest.raises(KeyError):
        room.drain()

    retrying.delay()
    assert drain() == ["try 1"]
    replacing.delay()
    assert drain() == ["new 1", "new 2"]

    with transaction.atomic(using="replica"):
        record.delay("replica")

    async def view():
        record.delay("async")

    asyncio.run(view())
    assert drain() == ["replica", "async"]

app.conf.worker_pool = "gevent"
assert [
    message.id for message in checks.run_checks(include_deployment_checks=True) if "greenlets" in message.msg
] == ["postroom.W014"]
