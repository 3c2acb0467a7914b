"""Django's tasks, in queues in memory."""

from collections.abc import Iterator
from contextlib import nullcontext
from datetime import timedelta
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django.db import OperationalError, connection, transaction
from django.tasks import TaskResultStatus, task_backends
from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist
from django.tasks.signals import task_enqueued, task_finished, task_started
from django.test.utils import CaptureQueriesContext
from django.utils import timezone, translation
from site_ import tasks  # type: ignore[import-not-found]

from postroom import Drop, NeedsNewerCode, RetryRule, cancel_event, queue_json_publish
from postroom.base.wire.headers import TIMEOUT
from postroom.core.runtime.runtime import broker
from postroom.errors import WrongPayload
from postroom.extend import find_assignment
from postroom.operate.events.cancel import cancel_waiting_event, purge_queue
from postroom.processors.tasks import results
from postroom.processors.tasks.models import StoredResult
from tests.cleaning import clean_up

READY, RUNNING, FAILED, SUCCESSFUL = (
    TaskResultStatus.READY,
    TaskResultStatus.RUNNING,
    TaskResultStatus.FAILED,
    TaskResultStatus.SUCCESSFUL,
)


@pytest.fixture(autouse=True)
def _queued(postroom: Any, db: None) -> None:
    tasks.attempts.clear()


@pytest.fixture
def told() -> Iterator[list[tuple[str, str]]]:
    """What the signals say."""
    calls = []
    signals = {"enqueued": task_enqueued, "started": task_started, "finished": task_finished}
    receivers = {
        name: lambda task_result, name=name, **more: calls.append((name, str(task_result.status))) for name in signals
    }
    for name, signal in signals.items():
        signal.connect(receivers[name])
    yield calls
    for name, signal in signals.items():
        signal.disconnect(receivers[name])


def test_a_result_is_stored(postroom: Any, told: list[tuple[str, str]]) -> None:
    result = tasks.add.enqueue(1, b=2)
    assert (result.status, result.args, result.kwargs, result.attempts) == (READY, [1], {"b": 2}, 0)
    assert tasks.add.get_result(result.id) == result
    postroom.drain()
    assert result.status == READY
    result.refresh()
    assert (result.status, result.return_value, result.attempts, result.errors) == (SUCCESSFUL, 3, 1, [])
    assert result.enqueued_at <= result.started_at == result.last_attempted_at <= result.finished_at
    assert told == [("enqueued", "READY"), ("started", "RUNNING"), ("finished", "SUCCESSFUL")]


@pytest.mark.medium
@pytest.mark.databases("sqlite", "postgres", "mariadb")
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("use_tz", [True, False])
def test_each_state_is_stored_as_the_signals_tell_it(postroom: Any, settings: Any, use_tz: bool) -> None:
    """Outside a transaction, where the first start takes a shorter way on PostgreSQL."""
    settings.USE_TZ = use_tz
    seen = []

    def compare(task_result: Any, **more: Any) -> None:
        stored = task_result.task.get_result(task_result.id)
        seen.append((str(stored.status), stored.attempts, stored == task_result))

    for signal in (task_started, task_finished):
        signal.connect(compare)
    result = tasks.fail_once.enqueue()
    postroom.drain(raises=False)
    for signal in (task_started, task_finished):
        signal.disconnect(compare)
    assert seen == [("RUNNING", 1, True), ("RUNNING", 2, True), ("SUCCESSFUL", 2, True)]
    assert tasks.fail_once.get_result(result.id).enqueued_at == result.enqueued_at


@pytest.mark.medium
@pytest.mark.databases("postgres")
@pytest.mark.django_db(transaction=True)
def test_a_task_costs_two_statements_and_succeeds_once(postroom: Any) -> None:
    result = tasks.add.enqueue(2)
    with CaptureQueriesContext(connection) as queries:
        postroom.drain()
    assert [each["sql"].split()[0] for each in queries if result.id in each["sql"]] == ["UPDATE", "UPDATE"]
    result.refresh()
    before = result.finished_at
    queue_json_publish("tasks.default", {"task": tasks.add.module_path, "args": [2]}, event_id=result.id)
    postroom.drain()
    result.refresh()
    assert (result.status, result.return_value, result.finished_at) == (SUCCESSFUL, 2, before)


@pytest.mark.medium
@pytest.mark.databases("postgres")
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("around", [nullcontext, transaction.atomic])
def test_what_a_task_writes_waits_for_the_disk(postroom: Any, around: Any) -> None:
    seen = []

    def look(**more: Any) -> None:
        with connection.cursor() as cursor:
            cursor.execute("SHOW synchronous_commit")
            seen.append(cursor.fetchone()[0])

    task_started.connect(look)
    tasks.add.enqueue(1)
    with around():
        postroom.drain()
    task_started.disconnect(look)
    assert seen == ["on"]


def test_async_code_enqueues_and_reads_async_tasks(postroom: Any) -> None:
    result = async_to_sync(tasks.add_async.aenqueue)(1, 2)
    postroom.drain()
    async_to_sync(result.arefresh)()
    assert result.return_value == 3


def test_a_task_is_part_of_the_transaction(postroom: Any) -> None:
    with transaction.atomic():
        lost = tasks.add.enqueue(1)
        transaction.set_rollback(True)
    with transaction.atomic():
        kept = tasks.add.enqueue(2)
    assert postroom.drain().done == 1
    assert tasks.add.get_result(kept.id).status == SUCCESSFUL
    with pytest.raises(TaskResultDoesNotExist):
        tasks.add.get_result(lost.id)


@pytest.mark.parametrize("result_id", ["a\0b", "a\ud800b"], ids=["NUL", "surrogate"])
def test_an_id_that_a_database_would_refuse_has_no_result(result_id: str) -> None:
    with CaptureQueriesContext(connection) as queries, pytest.raises(TaskResultDoesNotExist):
        tasks.add.get_result(result_id)
    assert not queries


def test_a_task_that_fails_is_ready_until_the_last_attempt(postroom: Any, told: list[tuple[str, str]]) -> None:
    result = tasks.fail.enqueue()
    seen = []
    task_started.connect(look := lambda task_result, **more: seen.append(len(task_result.errors)))
    postroom.drain(raises=False)
    task_started.disconnect(look)
    result.refresh()
    assert (result.status, result.attempts, seen) == (FAILED, 3, [0, 1, 2])
    assert [error.exception_class for error in result.errors] == [ValueError] * 3
    assert result.errors[0].traceback.endswith("ValueError: not today\n")
    assert told == [("enqueued", "READY"), *[("started", "RUNNING")] * 3, ("finished", "FAILED")]


def test_between_attempts_a_task_is_ready(postroom: Any) -> None:
    result = tasks.fail.enqueue()
    with pytest.raises(ValueError, match="not today"):
        postroom.drain()
    result.refresh()
    assert (result.status, result.attempts, result.finished_at, len(result.errors)) == (READY, 1, None, 1)


def test_the_context_counts_attempts(postroom: Any) -> None:
    result = tasks.fail_once.enqueue()
    postroom.drain(raises=False)
    result.refresh()
    assert (result.status, result.return_value, tasks.attempts, len(result.errors)) == (
        SUCCESSFUL,
        result.id,
        [1, 2],
        1,
    )


def test_a_task_can_say_what_becomes_of_it(postroom: Any) -> None:
    buried, waited = tasks.give_up.enqueue(), tasks.wait_once.enqueue()
    drained = postroom.drain()
    assert (drained.buried, drained.retried, drained.done) == (1, 1, 1)
    buried.refresh()
    assert (buried.status, buried.attempts) == (FAILED, 1)
    assert "there is no such customer" in buried.errors[0].traceback
    waited.refresh()
    assert (waited.return_value, waited.attempts, waited.errors) == (2, 1, [])


@pytest.mark.parametrize(
    ("task", "arguments", "attempts", "buried"),
    [("find", (7,), 1, 0), ("connect", (), 4, 1), ("wait_twice", (), 2, 1)],
)
def test_retry_rules_decide_the_attempts_for_each_exception(
    postroom: Any, told: list[tuple[str, str]], task: str, arguments: tuple[int, ...], attempts: int, buried: int
) -> None:
    result = getattr(tasks, task).enqueue(*arguments)
    assert postroom.drain(raises=False).buried == buried
    result.refresh()
    assert (result.status, result.attempts, len(result.errors)) == (FAILED, attempts, attempts)
    assert told.count(("finished", "FAILED")) == 1


@pytest.mark.parametrize(
    ("kind", "status", "runs", "buried"),
    [
        ("retry", SUCCESSFUL, 6, 0),
        ("newer", SUCCESSFUL, 6, 0),
        ("bury", FAILED, 1, 1),
        ("dropping rule", FAILED, 1, 0),
        ("patient rule", FAILED, 4, 1),
    ],
)
def test_the_status_follows_the_one_cause_of_an_exception_group(
    postroom: Any, told: list[tuple[str, str]], kind: str, status: str, runs: int, buried: int
) -> None:
    result = tasks.raise_in_group.enqueue(kind)
    assert postroom.drain(raises=False).buried == buried
    result.refresh()
    assert (result.status, len(tasks.attempts)) == (status, runs)
    assert len(result.errors) == (runs if status == FAILED else 0)
    assert [state for name, state in told if name == "finished"] == [str(status)]


def test_the_eager_backend_runs_a_task_at_once() -> None:
    result = tasks.translate.using(run_after=timezone.now() + timedelta(hours=1)).enqueue()
    assert (result.status, result.return_value) == (SUCCESSFUL, "de")
    assert translation.get_language() == "en-us"


def test_a_return_value_that_is_not_json_is_not_tried_again(postroom: Any) -> None:
    result = tasks.return_object.enqueue()
    assert postroom.drain(raises=False).buried == 1
    result.refresh()
    assert (result.status, result.attempts, result.errors[0].exception_class) == (FAILED, 1, TypeError)


def test_run_after_is_a_delay(postroom: Any) -> None:
    soon = timezone.now() + timedelta(hours=1)
    result = tasks.add.using(run_after=soon).enqueue(1)
    assert tasks.add.get_result(result.id).task.run_after == soon
    (waiting,) = postroom.published("tasks.default")
    assert waiting.run_after == soon
    postroom.drain()  # sets the clock forward
    result.refresh()
    assert result.return_value == 1


def test_run_after_warns_after_an_advance(postroom):
    postroom.advance(timedelta(days=1), schedules=False)
    with pytest.warns(RuntimeWarning, match="run_after for queue 'tasks.default' is measured from this test's clock"):
        tasks.add.using(run_after=timezone.now() + timedelta(days=2)).enqueue(1)


def test_queues_and_priorities_are_queues(postroom: Any) -> None:
    for priority in (0, 5, -5):
        tasks.add.using(priority=priority, queue_name="reports").enqueue(priority)
    for name, priority in (("tasks.reports", 0), ("tasks.reports.high", 5), ("tasks.reports.low", -5)):
        assert [call.args for call in postroom.published(name)] == [[priority]]
    with pytest.raises(InvalidTask):
        tasks.add.using(queue_name="nowhere")


def test_no_results_if_none_are_wanted(postroom: Any, told: list[tuple[str, str]]) -> None:
    result = tasks.forgettable.enqueue()
    assert postroom.published("tasks.unstored.default")
    assert postroom.drain().done == 1
    assert told[-1] == ("finished", "SUCCESSFUL")
    assert not StoredResult._default_manager.exists()
    with pytest.raises(NotImplementedError):
        result.refresh()


@pytest.mark.medium
def test_old_results_are_deleted(postroom: Any, transactional_db: None) -> None:
    old, delayed = tasks.add.enqueue(1), tasks.add.using(run_after=timezone.now() + timedelta(days=30)).enqueue(2)
    assert StoredResult._default_manager.get(pk=delayed.id).expires_at > timezone.now() + timedelta(days=36)
    StoredResult._default_manager.filter(pk=old.id).update(expires_at=timezone.now())
    postroom.drain()  # the task still runs, and has a result again
    assert tasks.add.get_result(old.id).return_value == 1
    StoredResult._default_manager.filter(pk=old.id).update(expires_at=timezone.now())
    tasks.add.enqueue(3)
    postroom.drain()
    assert StoredResult._default_manager.filter(pk=old.id).exists()
    clean_up()
    assert StoredResult._default_manager.filter(pk=delayed.id).exists()
    assert not StoredResult._default_manager.filter(pk=old.id).exists()


def test_a_second_delivery_does_not_run_a_task_that_has_succeeded(postroom: Any) -> None:
    result = tasks.fail_once.enqueue()
    postroom.drain(raises=False)
    queue_json_publish("tasks.default", {"task": "site_.tasks.fail_once"}, event_id=result.id)
    assert postroom.drain().dropped == 1
    assert tasks.attempts == [1, 2]


def test_a_function_that_is_not_a_task_does_not_run(postroom: Any) -> None:
    queue_json_publish("tasks.default", {"task": "site_.tasks.no_task"})
    with pytest.raises(NeedsNewerCode, match=r"site_.tasks.no_task is not a task: decorate it with @task"):
        postroom.drain()


def test_a_task_that_this_code_does_not_have_waits_for_newer_code(postroom: Any, monkeypatch: Any) -> None:
    result = tasks.add.enqueue(1)
    with monkeypatch.context() as old_code:
        old_code.delattr(tasks, "add")
        with pytest.raises(NeedsNewerCode, match=r"site_.tasks.add cannot run here: ImportError"):
            postroom.drain()
    result.refresh()
    assert (result.status, result.attempts, result.errors) == (READY, 0, [])
    postroom.drain()
    result.refresh()
    assert (result.status, result.attempts) == (SUCCESSFUL, 1)


def test_a_task_with_unknown_arguments_waits_for_newer_code(postroom: Any, caplog: Any) -> None:
    result = tasks.add.enqueue(1, c=2)
    assert caplog.messages == [
        "the task site_.tasks.add is enqueued, but will fail unless the workers have newer code, because its "
        "arguments do not fit: got an unexpected keyword argument 'c'"
    ]
    with pytest.raises(NeedsNewerCode, match="got an unexpected keyword argument 'c'"):
        postroom.drain()
    result.refresh()
    assert (result.status, result.attempts) == (READY, 0)


def test_an_argument_that_is_annotated_as_a_secret_is_refused(postroom: Any) -> None:
    with pytest.raises(WrongPayload, match=r"the argument token of the task site_\.tasks\.sync_shop has a secret"):
        tasks.sync_shop.enqueue("acme", "blue-teapot-7")
    assert not StoredResult.objects.exists()
    tasks.sync_shop.enqueue("acme", None)
    assert postroom.drain().done == 1


def test_other_programs_can_publish_tasks(postroom: Any) -> None:
    id = queue_json_publish("tasks.default", {"task": "site_.tasks.add", "args": [1, 2]})
    postroom.drain()
    assert tasks.add.get_result(id).return_value == 3


def test_a_task_that_no_worker_can_run_fails(postroom: Any) -> None:
    result = tasks.add.enqueue(1)
    StoredResult._default_manager.update(task="site_.tasks.gone")
    postroom.drain(raises=False)
    assert StoredResult._default_manager.get(pk=result.id).status == FAILED


def test_checks_report_wrong_backend_settings(settings: Any) -> None:
    settings.TASKS = {
        "default": {
            "BACKEND": "postroom.processors.tasks.PostroomBackend",
            "QUEUES": [],
            "OPTIONS": {"max_attemps": 3, "retry_rules": {"shop.models.Gone": RetryRule(drop=True)}},
        }
    }
    settings.INSTALLED_APPS = [name for name in settings.INSTALLED_APPS if name != "postroom.processors.tasks"]
    not_installed, any_queue, rules, unknown = task_backends["default"].check()
    assert not_installed.msg == "TASKS['default'] has no queues and no handler."
    assert any_queue.msg == "TASKS['default'] allows any queue, so workers cannot know which to serve."
    assert rules.msg == "TASKS['default'] has wrong retry_rules: No module named 'shop'"
    assert "has an unknown option 'max_attemps'; did you mean 'max_attempts'" in unknown.msg


def test_a_broken_database_is_reported(postroom: Any, monkeypatch: Any, caplog: Any) -> None:
    """The task's own exception counts, also if it cannot be stored."""
    result = tasks.fail.enqueue()
    real = results.save

    def save(stored: Any, keep: float) -> None:
        if stored.errors:
            raise OperationalError("the disk is full")
        real(stored, keep)

    monkeypatch.setattr("postroom.processors.tasks.running.save", save)
    with pytest.raises(ValueError, match="not today"):
        postroom.drain()
    assert f"the result of task {result.id} cannot be stored" in caplog.text


@pytest.mark.parametrize(("error", "attempts"), [("value", 5), ("key", 1), ("connection", 4)])
def test_a_task_has_its_own_retries(postroom: Any, told: list[tuple[str, str]], error: str, attempts: int) -> None:
    own, plain = tasks.fail_with.using(priority=0).enqueue(error), tasks.fail.enqueue()
    assert postroom.drain(raises=False).buried == 2
    own.refresh()
    plain.refresh()
    assert (own.status, len(own.errors), len(tasks.attempts), plain.attempts) == (FAILED, attempts, attempts, 3)
    assert told.count(("finished", "FAILED")) == 2


def test_a_task_has_its_own_time_limit(postroom: Any) -> None:
    result = tasks.fail_with.enqueue("value")
    postroom.published("tasks.default")  # this simulates the commit
    inspected = broker().find("tasks.default", result.id)
    assert inspected is not None
    assert inspected.message.headers[TIMEOUT] == 7


@pytest.mark.parametrize("backend", ["default", "eager"])
@pytest.mark.parametrize(("options", "said"), [
    ({"keep_results": 0}, "give it in the backend's OPTIONS"),
    ({"max_atempts": 1}, "did you mean 'max_attempts'"),
    ({"max_attempts": 0}, "max_attempts is 0, it must be at least 1"),
    ({"timeout": "1 min"}, "timeout is '1 min'; give seconds"),
    ({"backoff": -1}, "give 0 to 31536000 seconds"),
    ({"retry_rules": {KeyError: 1}}, "write {ValueError: RetryRule"),
])  # fmt: skip
def test_wrong_options_of_a_task_are_refused(backend: str, options: dict[str, Any], said: str) -> None:
    with pytest.raises(InvalidTask, match=said):
        tasks.task(backend=backend, **options)(tasks.add.func)


def test_a_task_with_retry_for_fails_once_at_the_end_of_its_period(
    postroom: Any, told: list[tuple[str, str]], monkeypatch: pytest.MonkeyPatch
) -> None:
    patient = tasks.task(backoff=[timedelta(hours=2)], retry_for=timedelta(hours=5))(tasks.add.func)
    monkeypatch.setattr(tasks, "add", patient)
    result = patient.enqueue(1, "no number")
    assert postroom.drain(raises=False).buried == 1
    result.refresh()
    assert (result.status, result.attempts) == (FAILED, 4)
    assert told.count(("finished", "FAILED")) == 1


@pytest.mark.parametrize("how", ["cancel_event", "command", "purge"])
def test_a_cancelled_task_is_finished(postroom: Any, how: str) -> None:
    result = tasks.add.enqueue(1)
    postroom.published("tasks.default")  # this simulates the commit
    if how == "cancel_event":
        cancel_event("tasks.default", result.id)
    elif how == "command":
        cancel_waiting_event(broker(), "tasks.default", result.id)
    else:
        purge_queue(broker(), "tasks.default")
    postroom.drain()
    result.refresh()
    assert (result.status, result.is_finished) == (FAILED, True)
    assert result.errors[-1].exception_class is Drop


@pytest.mark.parametrize(
    ("options", "runs"),
    [
        ({}, 1),
        ({"max_attempts": 2}, 2),
        ({"backoff": 0}, 10),
        ({"retry_rules": {ValueError: RetryRule(backoff=0)}}, 10),
        ({"retry_rules": {KeyError: RetryRule(max_attempts=3)}}, 1),
    ],
)
def test_a_task_is_retried_only_on_request(
    postroom: Any, monkeypatch: pytest.MonkeyPatch, options: dict[str, Any], runs: int
) -> None:
    monkeypatch.setattr(tasks, "fail", tasks.task(backend="unstored", **options)(tasks.fail.func))
    starts = []

    def count(task_result: Any, **kwargs: Any) -> None:
        starts.append(task_result.id)

    task_started.connect(count)
    try:
        tasks.fail.enqueue()
        postroom.advance(3600, raises=False)
    finally:
        task_started.disconnect(count)
    assert len(starts) == runs


def test_a_task_has_no_time_limit_by_default() -> None:
    assignment = find_assignment("tasks.unstored.default")
    assert assignment is not None
    assert assignment.options.timeout is None


def test_an_argument_that_repeats_a_part_too_often_is_refused() -> None:
    with pytest.raises(WrongPayload, match="repeats a list or another part by reference"):
        tasks.add.enqueue(["x" * 10_000] * 2_000, [])
