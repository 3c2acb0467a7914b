"""Crosses every option with every API. This runs in the Django project, because two of the APIs are Django's."""

import re
from contextlib import contextmanager, suppress
from dataclasses import fields
from itertools import product
from unittest.mock import patch

import pytest
from django.tasks import Task, task_backends
from django.tasks.exceptions import InvalidTask
from django.test import override_settings
from msgspec import structs
from site_ import tasks

from postroom import BatchWorker, Queue, assign_queue, flow, job
from postroom.core.executor.executor import declaration_of
from postroom.core.queues.option_parsers import unchanged
from postroom.core.queues.option_table import OPTIONS, Api, option_names
from postroom.core.runtime import runtime
from postroom.errors import DeclarationError
from postroom.extensions import flow as flow_module
from postroom.processors.tasks import backend as backend_module
from postroom.processors.tasks import queues, workers
from postroom.processors.tasks.options import PER_CALL_OPTIONS, PostroomTask, TaskRetryRules, running_task
from testbed.option_examples import EXAMPLES, INSEPARABLE, PREREQUISITES


@contextmanager
def own_runtime():
    previous = runtime.swap(runtime.current().copy())
    try:
        yield
    finally:
        runtime.swap(previous)


def observe(queue):
    """Returns what the consumer, the executor and the publishers act on. It does not read the specification."""
    assignment = runtime.current().registry.assignments[queue]
    return structs.asdict(declaration_of(assignment)) | {
        "queue": queue,
        "rules": dict(assignment.retry_rules),
        "expires": assignment.route.expires,
        "version": assignment.route.version,
        "upgrade": assignment.route.upgrade,
        "formerly": tuple(address.queue for address in runtime.current().registry.successors),
    }


def declare_job(name, options):
    @job(**options)
    def crossed(task: str = "") -> None: ...

    return observe(crossed.queue.name)


def declare_flow(name, options):
    with patch.object(flow_module, "_declare_steps", wraps=flow_module._declare_steps) as declare_steps:

        @flow(**options)
        def crossed(run, task: str = "", number: int = 0) -> None: ...

    definition = declare_steps.call_args.args[1]
    return observe(crossed.queue.name) | {"using": definition.using, "keep_results": definition.keep_results}


def declare_queue(name, options):
    assign_queue(Queue("crossed", **options))(lambda event: None)
    return observe("crossed")


def declare_handler(name, options):
    class Batch(BatchWorker):
        def consume_batch(self, events): ...

    options = {"queue": "crossed", **options}
    assign_queue(**options)(Batch if name.startswith("batch_") else lambda event: None)
    return observe(options["queue"])


def declare_backend(name, options):
    with override_settings(
        TASKS={"crossed": {"BACKEND": "postroom.processors.tasks.PostroomBackend", "OPTIONS": options}}
    ):
        backend = task_backends["crossed"]
        for error in backend.check():
            raise DeclarationError(error.msg)
        return observe("tasks.crossed.default") | {"keep_results": backend.keep}


def declare_task(name, options):
    if name == "priority":
        pytest.skip("Django's own argument has this name")
    if name not in PER_CALL_OPTIONS:
        return declare_task_with_own_queue(options)
    task = tasks.task(**options)(tasks.add.func)
    with patch.object(backend_module, "PublishOptions", wraps=backend_module.PublishOptions) as publish:
        task.enqueue(1)
    token = running_task.set(task)
    rules = dict(TaskRetryRules({}, {}))
    running_task.reset(token)
    return {**publish.call_args.kwargs, "rules": rules}


def crossed_task(task: str = "") -> None: ...


def declare_task_with_own_queue(options):
    with (
        patch.object(task_backends["default"], "queue_per_task", True),
        patch.object(queues, "is_task_module", return_value=True),
        patch.object(queues.task_queues["tasks.default"].backend, "queue_per_task", True),
        patch.dict(queues.task_queues),
        patch.dict(globals(), crossed_task=tasks.task(**options)(crossed_task)),
    ):
        task_queue = queues.own_queue(crossed_task.module_path)
        workers._assign(task_queue)
    return observe(task_queue.queue.name)


def declare_celery(name, options):
    celery = pytest.importorskip("celery")
    from postroom.celery.beat import Beat
    from postroom.celery.extension import CeleryExtension
    from postroom.celery.queues import assign_tasks

    app = celery.Celery(set_as_current=False, fixups=[])
    app.conf.update(
        postroom_search_by=options.pop("search_by", ()),
        postroom_keep_details=options.pop("keep_details", False),
        worker_max_tasks_per_child=options.pop("recycle_events", None),
        worker_max_memory_per_child=options.pop("recycle_memory", 0) / 1024,
    )
    if options.pop("every", None):
        app.conf.beat_schedule = {"crossed": {"task": "crossed", "schedule": 3600}}
        Beat(app)
    elif options:  # No setting stands for these.
        assign_tasks("celery.crossed", lambda message: None, options, companions=(), preflight=None)
    else:
        CeleryExtension(app).declare("celery.crossed")
    (queue,) = (queue for queue in runtime.current().registry.assignments if "crossed" in queue)
    return observe(queue)


DECLARE = {
    Api.JOB: declare_job,
    Api.FLOW: declare_flow,
    Api.QUEUE: declare_queue,
    Api.ASSIGN_QUEUE: declare_handler,
    Api.TASK_BACKEND: declare_backend,
    Api.TASK: declare_task,
    Api.CELERY: declare_celery,
}


@pytest.mark.usefixtures("postroom", "db")
@pytest.mark.parametrize(("api", "name"), list(product(Api, OPTIONS)))
def test_an_option_takes_effect_or_the_api_says_why_not(api, name, caplog):
    def declare(*names):
        with own_runtime():
            return DECLARE[api](name, {each: EXAMPLES[each] for each in names})

    reason = OPTIONS[name].refusal(api)
    if reason is None:
        others = [other for other in PREREQUISITES.get(name, ()) if other in option_names(api)]
        effect = declare(name, *others)
        if name in INSEPARABLE:
            others = []
        assert effect != declare(*others)
        assert declare(*others) == declare(*others)
        if name in effect:
            assert effect[name] == EXAMPLES[name]
        assert not caplog.text
    else:
        with pytest.raises((DeclarationError, InvalidTask), match=re.escape(reason)):
            declare(name)


SPELLED = {
    "backoff": "2.5s",
    "retry_for": "2h",
    "timeout": "0.75m",
    "expires": "10m",
    "debounce": "1s",
    "debounce_max": "2s",
    "batch_seconds": "0.5s",
    "keep_results": "1h",
    "burst": ("10s", "20s"),
    "steady": ("1s", 2),
}
"""The ``EXAMPLES`` of the durations, with units."""


@pytest.mark.usefixtures("postroom", "db")
@pytest.mark.parametrize(
    ("api", "name"), [(api, name) for api in Api for name in option_names(api) if name in SPELLED]
)
def test_a_duration_with_a_unit_declares_the_same_as_its_seconds(api, name):
    others = {other: EXAMPLES[other] for other in PREREQUISITES.get(name, ())}

    def declare(value):
        with own_runtime():
            return DECLARE[api](name, {name: value, **others})

    assert declare(SPELLED[name]) == declare(EXAMPLES[name])


def test_each_option_that_takes_a_fraction_is_among_the_durations():
    def takes(option, value):
        with suppress(DeclarationError):
            return option.parser is not unchanged and option.parser(option.name, value) == value
        return False

    assert {name for name, option in OPTIONS.items() if takes(option, 1.5) or takes(option, (1.5, 2.5))} == {*SPELLED}


def test_the_fields_of_a_task_are_its_options():
    own_fields = {field.name for field in fields(PostroomTask)} - {field.name for field in fields(Task)}
    assert own_fields == set(option_names(Api.TASK))


def test_an_expired_task_fails_without_running(postroom, db):
    result = tasks.task(expires=1e-6)(tasks.add.func).enqueue(1)
    postroom.drain(raises=False)
    result.refresh()
    assert (result.status, result.attempts) == ("FAILED", 0)
