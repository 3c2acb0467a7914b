"""A Django project in one file, with its tests. ``test_transactions.py`` runs them in a process of their own."""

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
    POSTROOM={"CELERY": f"{__name__}:app"},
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


django.setup()
call_command("migrate", verbosity=0)
logging.getLogger("shop").addHandler(Chat())


@pytest.fixture
def drain():
    """Provides a function that runs the waiting tasks, and returns the words that they have recorded."""

    def run_tasks():
        recorded_words.clear()
        room.drain()
        return list(recorded_words)

    with open_room() as room:
        yield run_tasks


def test_a_rollback_discards_a_task_unless_it_avoids_the_outbox(drain):
    with suppress(KeyError), transaction.atomic():
        record.delay("rolled back")
        record.delay_on_commit("rolled back too")
        report.delay("task's way out")
        record.apply_async(["call's way out"], outbox=False)
        raise KeyError
    assert drain() == ["task's way out", "call's way out"]


def test_a_task_that_takes_a_lock_survives_a_rollback_unless_it_asks_for_the_outbox(drain):
    with suppress(KeyError), transaction.atomic():
        once.delay("once")
        singleton.delay("singleton")
        joining_singleton.delay("rolled back")
        raise KeyError
    assert drain() == ["once", "singleton"]


def test_a_task_that_reports_an_exception_survives_the_rollback_that_it_causes(drain):
    with suppress(KeyError), transaction.atomic():
        try:
            raise ValueError
        except ValueError:
            record.delay("about another exception")
        try:
            raise ConnectionError
        except ConnectionError as error:
            record.delay("reported")
            record.apply_async(["rolled back"], outbox=True)
            assert drain() == []
            raise KeyError from error
    assert drain() == ["reported"]


def test_a_task_of_a_logging_handler_does_not_wait_for_the_transaction(drain):
    with suppress(KeyError), transaction.atomic():
        try:
            raise KeyError
        except KeyError:
            logging.getLogger("shop").exception("logged")
            assert drain() == ["logged"]
            raise
    assert drain() == []


def test_a_report_survives_the_rollback_of_a_savepoint_and_another_waits_for_the_commit(drain):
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


def test_a_report_survives_set_rollback(drain):
    with transaction.atomic():
        try:
            raise KeyError
        except KeyError:
            record.delay("handled")
            transaction.set_rollback(True)
            record.delay("doomed")
    assert drain() == ["doomed", "handled"]


def test_a_commit_publishes_the_tasks_that_were_not_revoked(drain):
    with transaction.atomic():
        record.delay("committed")
        record.delay_on_commit("on commit")
        record.apply_async(["revoked"], countdown=7 * 86400).revoke()
    assert drain() == ["committed", "on commit"]


def test_a_result_can_be_awaited_only_after_the_commit(drain):
    with transaction.atomic():
        result = record.delay("committed")
        with pytest.raises(PostroomError, match="when this transaction commits"):
            result.get(timeout=5)
    assert drain() == ["committed"]
    with transaction.atomic():
        assert result.get(timeout=5) == "committed"


def test_a_chord_fails_if_a_part_is_revoked_in_its_transaction(drain):
    with transaction.atomic():
        result = chord([record.s("header"), record.s("revoked").set(task_id="part")], record.s())()
        app.control.revoke("part")
    assert (drain(), result.state) == (["header"], "FAILURE")


def test_a_queue_that_only_a_call_names_is_drained(drain):
    record.apply_async(["elsewhere"], queue="first-named-here")
    assert drain() == ["elsewhere"]


def test_a_drain_raises_the_error_of_a_task(drain):
    failing.delay()
    with pytest.raises(KeyError):
        drain()


def test_a_retry_survives_the_rollback_that_it_causes(drain):
    retrying.delay()
    assert drain() == ["try 1"]


def test_a_replacement_survives_the_rollback_that_it_causes(drain):
    replacing.delay()
    assert drain() == ["new 1", "new 2"]


def test_a_transaction_without_an_outbox_is_ignored(drain):
    with transaction.atomic(using="replica"):
        record.delay("replica")
    assert drain() == ["replica"]


def test_an_async_view_can_send_a_task(drain):
    async def view():
        record.delay("async")

    asyncio.run(view())
    assert drain() == ["async"]


def test_a_deployment_check_reports_a_pool_of_greenlets(monkeypatch):
    monkeypatch.setitem(app.conf, "worker_pool", "gevent")
    messages = checks.run_checks(include_deployment_checks=True)
    assert [message.id for message in messages if "greenlets" in message.msg] == ["postroom.W014"]
