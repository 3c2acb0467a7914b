"""Follows the advice that workers print, in every API. This runs in the Django project, because Django's tasks are
among them. The advice is parsed from the printed text, and a text that names an option in another form fails."""

import re
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import product
from unittest.mock import patch

import pytest
from django.tasks import task, task_backends
from django.tasks.exceptions import InvalidTask
from django.test import override_settings

from postroom import BatchWorker, Queue, Worker, assign_queue, flow, job, zulip
from postroom.base.bottlenecks import explain, explain_excess_memory
from postroom.base.policy.report import Bottleneck
from postroom.base.text.advice import DeclaredBy, own_executor, own_process
from postroom.core.executor.executor import declaration_of
from postroom.core.queues import registry
from postroom.core.queues.option_table import OPTIONS, Scope
from postroom.core.runtime import runtime
from postroom.errors import DeclarationError
from postroom.processors.email import workers as email_workers
from postroom.processors.tasks import queues, workers
from postroom.processors.tasks.options import WHOLE_QUEUE_OPTIONS
from testbed.option_examples import EXAMPLES

pytestmark = pytest.mark.usefixtures("postroom")

BACKEND = "postroom.processors.tasks.PostroomBackend"

STARTING_POINTS = [
    size | others
    for size, others in product(
        [{}, {"concurrency": 4}, {"processes": 4}, {"concurrency": 4, "processes": 4}, {"max_concurrency": 4}],
        [{}, {"thread_safe": False}],
    )
] + [{"max_concurrency": 1}, {"prefetch": 100}, {"order_by": "task"}, {"every": 60, "max_concurrency": 4}]
"""The options that a queue has before the advice. Each API tries those that it accepts."""


@dataclass(frozen=True)
class Project:
    """The options of the advised queue, by the place where they are written."""

    decorator: dict = field(default_factory=dict)
    queue: dict = field(default_factory=dict)
    backend: dict = field(default_factory=dict)
    second_backend: dict | None = None


# Each of these declares the project, and returns the advised queue as a worker gets it.


def declare_job(project):
    @job(**project.decorator)
    def advised(task: str = "") -> None: ...

    return declared("advised")


def declare_shared_queue(project):
    """Gives ``thread_safe`` to another job than the size, which a shared queue accepts in any combination."""
    queue = Queue("advised", **project.queue)
    options = dict(project.decorator)
    job("first", queue=queue, thread_safe=options.pop("thread_safe", True))(lambda task="": None)
    job("second", queue=queue, **options)(lambda task="": None)
    return declared("advised")


def declare_flow(suffix, project):
    @flow(**project.decorator)
    def advised(run, task: str = "") -> None: ...

    return declared(f"advised{suffix}")


def declare_handler(kind, project):
    class Single(Worker):
        def consume(self, event): ...

    class Batch(BatchWorker):
        def consume_batch(self, events): ...

    async def coroutine(event): ...

    handlers = {"function": lambda event: None, "async": coroutine, "class": Single, "batch": Batch}
    assign_queue(Queue("advised", **project.queue), **project.decorator)(handlers[kind])
    return declared("advised")


def declare_zulip_class(project):
    class Processor(zulip.QueueProcessingWorker):
        def consume(self, event): ...

    if project.decorator:
        raise DeclarationError("Zulip's assign_queue takes no options")
    Queue("advised", **project.queue)
    zulip.assign_queue("advised")(Processor)
    return declared("advised")


def advised_task(task: str = "") -> None: ...


def declare_task(project, *, is_discovered=True):
    alias = "first" if project.second_backend is None else "second"
    options = {"first": project.backend, "second": project.second_backend or {}}
    with (
        patch.object(queues, "task_paths", return_value=[]),
        override_settings(TASKS={name: {"BACKEND": BACKEND, "OPTIONS": each} for name, each in options.items()}),
        patch.object(queues, "is_task_module", return_value=is_discovered),
        patch.dict(globals(), advised_task=task(backend=alias, **project.decorator)(advised_task)),
    ):
        for name in options:
            for error in task_backends[name].check():
                raise DeclarationError(error.msg)
        own_queue = queues.own_queue(advised_task.module_path)
        if own_queue is None:
            return declared(f"tasks.{alias}.default")
        workers._assign(own_queue)
        return declared(own_queue.queue.name)


def declared(name):
    assignment = runtime.current().registry.assignments.get(name)
    if assignment is None:  # An override of TASKS only logs its errors.
        raise DeclarationError(f"the handler of {name} was refused")
    return declaration_of(assignment)


def on_decorator(options):
    return Project(decorator=options)


def beside_queue(options):
    for_queue = {name: value for name, value in options.items() if OPTIONS[name].scope is Scope.QUEUE}
    return Project({name: options[name] for name in options.keys() - for_queue}, for_queue)


def on_own_queue(options):
    return Project(options)


def on_backend_with_own_queues(options):
    return Project(backend={"queue_per_task": True, **options})


APIS = {
    "job": (declare_job, on_decorator),
    "shared queue": (declare_shared_queue, beside_queue),
    "flow": (partial(declare_flow, ""), on_decorator),
    "steps": (partial(declare_flow, ".steps"), on_decorator),
    **{kind: (partial(declare_handler, kind), beside_queue) for kind in ("function", "async", "class", "batch")},
    "Zulip": (declare_zulip_class, beside_queue),
    "task": (declare_task, lambda options: Project(backend={"queue_per_task": False, **options})),
    "task with its own queue": (declare_task, on_own_queue),
    "task with its backend's defaults": (declare_task, on_backend_with_own_queues),
    "task outside a tasks module": (partial(declare_task, is_discovered=False), on_backend_with_own_queues),
}
"""How each API declares a project, and where it has the options to begin with."""

PLACES = {
    "on the job": ("decorator", {"job"}),
    "on the jobs of the queue": ("decorator", {"shared queue"}),
    "on the flow": ("decorator", {"flow", "steps"}),
    "in assign_queue": ("decorator", {"function", "async", "class", "batch"}),
    "on the Queue": ("queue", {"shared queue", "function", "async", "class", "Zulip"}),
    "on @task": ("decorator", {api for api in APIS if api.startswith("task")}),
    "in the backend's OPTIONS in the setting TASKS": ("backend", {api for api in APIS if api.startswith("task")}),
    "in the OPTIONS of a second backend": ("second_backend", set(APIS)),
    "": ("decorator", {api for api in APIS if not api.startswith("task")}),
}
"""What each printed place means, and the APIs that have it."""

NAMES = r"\w+=(?: (?:or|and) \w+=)*"
PLACE = "|".join(sorted((re.escape(place.removeprefix("in ")) for place in PLACES if place), key=len, reverse=True))
CLAUSE = re.compile(
    rf"(?P<verb>set|raise|lower|replace (?P<replaced>{NAMES}) with) (?P<names>{NAMES}) (?P<place>(?:in )?(?:{PLACE}))"
)
SENTENCE = re.compile(
    rf'(?:Declare such jobs with|set|add) "?(?P<name>\w+)(?:=|": )(?P<value>True|False)'
    rf"(?: (?:to )?(?P<place>{PLACE}))?"
    rf"(?:, which [\w ]+, and replace (?P<replaced>{NAMES}) with processes=)?"
)


@dataclass(frozen=True)
class Edit:
    place: str
    values: dict
    removed: list

    def apply(self, project):
        attribute, _ = PLACES[self.place]
        options = getattr(project, attribute) or {}
        assert set(self.removed) <= options.keys(), "The advice replaces an option that is not there."
        kept = {name: value for name, value in options.items() if name not in self.removed}
        return replace(project, **{attribute: kept | self.values})


def texts_about(traits):
    return [
        *(explain(bottleneck, traits, slots=1) for bottleneck in Bottleneck),
        explain_excess_memory(traits, running_jobs=2),
        own_executor([traits]),
        own_process([traits]),
    ]


def parse(text):
    """Yields an edit for each alternative that the text offers."""
    for match in CLAUSE.finditer(text):
        for name in names_in(match["names"]):
            value = {"rate": "5/s", "batch_size": 200}.get(name, 2 if match["verb"] == "lower" else 7)
            yield Edit(match["place"], {name: value}, names_in(match["replaced"]))
    for match in SENTENCE.finditer(text):
        values = {match["name"]: match["value"] == "True"} | ({"processes": 7} if match["replaced"] else {})
        place = match["place"] or ""
        yield Edit(place if place in PLACES else f"in {place}", values, names_in(match["replaced"]))
    assert not re.search(r'\w(=|":)', SENTENCE.sub("", CLAUSE.sub("", text))), f"This cannot be followed: {text}"


def names_in(text):
    return re.findall(r"(\w+)=", text or "")


@contextmanager
def own_runtime():
    previous = runtime.swap(runtime.current().copy())
    try:
        yield
    finally:
        runtime.swap(previous)


def load(declare, project):
    """Returns the advised queue as a worker gets it. Raises if the project does not load."""
    with own_runtime():
        return declare(project)


@pytest.mark.parametrize(
    "api", [pytest.param(api, marks=pytest.mark.medium) if "task" in api else api for api in APIS]
)
def test_advice_can_be_followed_and_takes_effect(api, caplog):
    declare, begin = APIS[api]
    followed_count = 0
    for options in STARTING_POINTS:
        project = begin(options)
        caplog.clear()
        try:
            before = load(declare, project)
        except DeclarationError, InvalidTask:
            assert options, "Every API accepts a queue without options."
            continue
        known_warnings = len(caplog.messages)
        edits = {repr(edit): (edit, text) for text in texts_about(before.traits) for edit in parse(text)}
        for edit, text in edits.values():
            context = f"{options}: {text}"
            assert api in PLACES[edit.place][1], context
            caplog.clear()
            after = load(declare, edit.apply(project))
            assert len(caplog.messages) <= known_warnings, context
            if edit.values.keys() & {"limit", "rate"}:
                assert after.keys != before.keys, context
            elif not caplog.messages:  # The warning says that a shared queue has overruled concurrency.
                assert {name: getattr(after, name) for name in edit.values} == edit.values, context
            followed_count += 1
    assert followed_count >= 2


@pytest.mark.medium
def test_no_option_is_recommended_for_a_queue_that_the_application_cannot_declare():
    celery = pytest.importorskip("celery")
    from postroom.celery.extension import CeleryExtension

    with own_runtime():
        CeleryExtension(celery.Celery(set_as_current=False, fixups=[])).declare("celery.advised")
        declare_flow("", Project())
        assignments = registry.assignments()
    assert assignments["celery.advised"].declared_by is DeclaredBy.CELERY
    for name in ("celery.advised", "advised.signals", email_workers.emails.name):
        assert [edit for text in texts_about(assignments[name].traits) for edit in parse(text)] == []


@pytest.mark.parametrize("name", WHOLE_QUEUE_OPTIONS)
def test_the_hint_about_an_option_beside_queue_per_task_can_be_followed(name):
    options = {name: EXAMPLES[name]}
    with override_settings(TASKS={"first": {"BACKEND": BACKEND, "OPTIONS": {"queue_per_task": True, **options}}}):
        (error,) = task_backends["first"].check()
    assert error.hint == "Remove queue_per_task."
    load(declare_task, Project(backend=options))


@pytest.mark.parametrize(
    ("backend", "advice", "edit"),
    [
        ({"queue_per_task": False}, "remove queue_per_task", {"backend": {}}),
        ({"concurrency": 4}, "move it to a second backend without concurrency", {"second_backend": {}}),
    ],
)
def test_the_error_about_a_task_without_its_own_queue_can_be_followed(backend, advice, edit):
    project = Project({"limit": 2}, backend=backend)
    with pytest.raises(InvalidTask, match=advice):
        load(declare_task, project)
    edited = replace(project, **edit)
    assert load(declare_task, edited).keys is not None
