"""Django's tasks that have their own queues."""

import pytest
from django.tasks.exceptions import InvalidTask
from shop import elsewhere, tasks

from postroom import cancel_event
from postroom.base.wire.headers import COST, KEY
from postroom.core.queues import registry
from postroom.core.queues.groups import declared_groups
from postroom.core.runtime.runtime import broker, current
from postroom.django.dashboard import pausing
from postroom.django.dashboard.without_project import Visitor
from postroom.django.schedules.models import Schedule
from postroom.errors import WrongPayload
from postroom.operate.health.backlog import queues_by_consumer
from postroom.operate.queue_names import require_queues, with_parts
from postroom.processors.tasks import PostroomBackend

BACKEND = "postroom.processors.tasks.PostroomBackend"

pytestmark = pytest.mark.usefixtures("db", "postroom")


@pytest.mark.parametrize(("task", "value"), [(tasks.double, 8), (tasks.halve, 2)], ids=["sync", "async"])
def test_a_task_runs_in_its_own_queue(postroom, task, value):
    result = task.enqueue(4)
    assert len(postroom.published(f"task.{task.module_path}")) == 1
    postroom.drain()
    result.refresh()
    assert result.return_value == value


def test_an_async_task_runs_on_the_loop():
    assert registry.find_assignment("task.shop.tasks.halve").kind.is_async


def test_a_task_with_a_reserved_name_gets_a_queue():
    assert registry.find_queue(tasks.stream).name.startswith("task.shop.tasks.stream-")


def test_other_modules_and_backends_use_the_shared_queues(postroom):
    elsewhere.notify.enqueue()
    tasks.sweep.enqueue()
    assert len(postroom.published("tasks.default")) == len(postroom.published("tasks.shared.default")) == 1


def test_published_has_the_calls_of_one_task_in_all_queues(postroom):
    tasks.double.enqueue(1)
    tasks.double.using(priority=5).enqueue(number=2)
    tasks.halve.using(priority=5).enqueue(3)
    assert [(call.args, call.kwargs) for call in postroom.published(tasks.double)] == [([1], {}), ([], {"number": 2})]
    assert len(postroom.published("tasks.default.high")) == 2


def test_a_cancelled_task_is_finished(postroom):
    result = tasks.double.enqueue(1)
    postroom.published(tasks.double)  # This simulates the commit.
    cancel_event(tasks.double, result.id)
    postroom.drain()
    result.refresh()
    assert result.status == "FAILED"


def test_a_django_queue_is_a_group_only_with_own_queues():
    assert registry.find_assignment("tasks.gpu.high").companions == ("task.shop.tasks.render",)
    groups = declared_groups()
    assert groups["tasks.gpu"] == ["task.shop.tasks.render", "tasks.gpu", "tasks.gpu.high", "tasks.gpu.low"]
    assert "tasks.shared.default" not in groups


def test_priorities_take_precedence():
    queues = [
        "task.shop.tasks.render",
        "tasks.shared.default.high",
        "tasks.shared.default",
        "tasks.shared.default.low",
    ]
    assert [registry.find_assignment(queue).options.priority for queue in queues] == [1, 1, 0, -1]


def test_a_deployment_separates_dedicated_and_excluded_tasks():
    dedicated = registry.find_assignment("task.shop.tasks.convert").queue.name
    consumers = queues_by_consumer(["task.shop.tasks.export"])
    assert [dedicated] in consumers.values()
    assert not {dedicated, "task.shop.tasks.export"} & set(consumers["shared"])


@pytest.mark.parametrize("task", [tasks.bill, tasks.refund], ids=["name", "function"])
def test_a_key_is_the_same_however_the_argument_is_passed(postroom, task):
    results = [task.enqueue(1), task.enqueue(2, 7), task.enqueue(customer=7, amount=3), task.enqueue(4, 8)]
    postroom.published(task)  # This simulates the commit.
    events = [broker().find(f"task.{task.module_path}", result.id) for result in results]
    assert [event.message.headers[KEY] for event in events] == ["7", "7", "7", "8"]


def test_a_task_has_a_cost(postroom):
    result = tasks.translate.enqueue(40)
    with pytest.raises(WrongPayload, match="can never fit"):
        tasks.translate.enqueue(tokens=101)
    postroom.published(tasks.translate)  # This simulates the commit.
    assert broker().find(f"task.{tasks.translate.module_path}", result.id).message.headers[COST] == 40
    postroom.drain()
    result.refresh()
    assert result.return_value == 40


def test_a_key_must_name_a_parameter():
    with pytest.raises(InvalidTask, match="not one of its parameters; did you mean 'number'"):
        tasks.task(limit_by="numbr")(tasks.double.func)


def test_a_limit_needs_an_own_queue_except_on_the_eager_backend():
    with pytest.raises(InvalidTask, match="for limit: remove queue_per_task"):
        tasks.task(backend="shared", limit=1)(tasks.double.func)
    assert tasks.task(backend="eager", limit=1)(tasks.double.func).enqueue(1).return_value == 2


def test_no_enqueue_escapes_a_limit():
    for task in (elsewhere.archive, tasks.export.using(priority=1), tasks.export.using(backend="shared")):
        with pytest.raises(InvalidTask, match="has limit, which the shared queue"):
            task.enqueue()


@pytest.mark.parametrize(
    ("options", "message"),
    [({"queue_per_task": True, "limit": 2}, "limit cannot apply"), ({"queue_per_task": "yes"}, "has 'yes' for")],
)
def test_the_check_reports_wrong_options(options, message):
    (error,) = PostroomBackend("default", {"OPTIONS": options}).check()
    assert message in error.msg


@pytest.mark.parametrize(
    ("queue", "task", "target"),
    [
        ("tasks.default", "export", "task.shop.tasks.export"),
        ("task.shop.tasks.export", "export", "task.shop.tasks.export"),
        ("tasks.gpu.low", "export", "task.shop.tasks.export"),
        ("tasks.default", "render", "tasks.default"),
        ("task.shop.tasks.sweep", "sweep", "tasks.shared.default"),
    ],
)
def test_a_schedule_follows_its_task(postroom, queue, task, target):
    schedule = Schedule.objects.create(name="a", queue=queue, payload={"task": f"shop.tasks.{task}"}, every="1h")
    schedule.publish()
    assert len(postroom.published(target)) == 1


def test_a_schedule_cannot_use_the_queue_of_another_task():
    with pytest.raises(WrongPayload, match="only for the task"):
        Schedule.objects.create(
            name="a", queue="task.shop.tasks.double", payload={"task": "shop.tasks.export"}, every="1h"
        )


@pytest.mark.parametrize(
    ("options", "queue"),
    [
        ({"timeout": 60, "max_attempts": 3, "thread_safe": False}, "task.shop.tasks.double"),
        ({"limit": None, "dedicated": False}, "task.shop.tasks.double"),
        ({"queue_per_task": False}, "tasks.default"),
        ({"limit": 2}, "tasks.default"),
        ({"rate": "5/s"}, "tasks.default"),
        ({"total_limit": 2}, "tasks.default"),
        ({"total_rate": "5/s"}, "tasks.default"),
        ({"concurrency": 2}, "tasks.default"),
        ({"max_concurrency": 2}, "tasks.default"),
        ({"processes": 2}, "tasks.default"),
        ({"dedicated": True}, "tasks.default"),
    ],
)
def test_only_an_option_for_the_whole_backend_keeps_the_shared_queue(postroom, settings, options, queue):
    settings.TASKS = {"default": {"BACKEND": BACKEND, "OPTIONS": options}}
    assert tasks.double.get_backend().check() == []
    tasks.double.enqueue(4)
    assert len(postroom.published(queue)) == 1


def test_a_pause_of_a_shared_queue_includes_the_queues_of_its_tasks():
    assert require_queues(broker(), "tasks.gpu.high") == ["tasks.gpu.high", "task.shop.tasks.render"]


def test_the_dashboard_pauses_the_queues_of_tasks_and_leaves_their_own_pauses(rf):
    def press(button, queue):
        request = rf.post("/", {button: ""})
        request.user = Visitor("ada", True, None, None, None, "")
        getattr(pausing, button)(request, broker(), queue, with_parts(broker(), queue))

    current().registry.import_handlers()
    double, halve = (f"task.{task.module_path}" for task in (tasks.double, tasks.halve))
    press("pause", double)
    press("pause", "tasks.default")
    assert broker().is_paused(halve)
    press("resume", "tasks.default")
    assert [broker().is_paused(queue) for queue in ("tasks.default", halve, double)] == [False, False, True]


def test_a_call_from_before_an_override_with_shared_queues_still_runs(postroom, settings):
    result = tasks.double.enqueue(4)
    settings.TASKS = {"default": {"BACKEND": BACKEND, "OPTIONS": {"queue_per_task": False}}}
    tasks.double.enqueue(5)
    assert len(postroom.published("tasks.default")) == 1
    assert postroom.drain().done == 2
    result.refresh()
    assert result.return_value == 8
