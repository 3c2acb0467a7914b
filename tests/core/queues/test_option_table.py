"""Holds the typed signatures against the table. ``check_option_table.py`` crosses the options with the APIs."""

import inspect
import re

import msgspec
import pytest

from postroom import Queue, assign_queue, flow, job
from postroom.core.queues.detail_rules import detail_rule_of
from postroom.core.queues.option_table import DEFAULTS, OPTIONS, Api, Scope, option_names
from postroom.core.queues.options import HandlerOptions
from postroom.errors import DeclarationError
from postroom.extend import find_assignment
from postroom.extensions.jobs.decorator import JobOptions
from testbed.option_examples import EXAMPLES


@pytest.mark.parametrize(
    ("api", "function", "other_parameters"),
    [
        (Api.QUEUE, Queue, {"name", "payload"}),
        (Api.ASSIGN_QUEUE, assign_queue, {"enabled", "is_test_queue"}),
        (Api.FLOW, flow, {"name", "remote", "order_by", "unique_by", "once", "batch_size", "batch_seconds"}),
    ],
)
def test_a_signature_has_the_options_and_defaults_of_the_table(api, function, other_parameters):
    """The refused options among ``other_parameters`` stay, because released programs may pass their defaults."""
    parameters = inspect.signature(function).parameters
    assert parameters.keys() - other_parameters == set(option_names(api))
    for name in set(option_names(api)) - {"queue"}:
        assert parameters[name].default in (DEFAULTS[name], msgspec.UNSET)
        assert f" {name}: " in function.__doc__ or f"``{name}``" in function.__doc__


@pytest.mark.parametrize(("options", "level"), [({}, "all"), ({"keep_details": False}, "nothing")])
def test_the_shown_defaults_of_a_queue_leave_the_details_to_the_setting(monkeypatch, options, level):
    monkeypatch.setenv("POSTROOM_KEEP_DETAILS", "all")
    _, _, *parameters = inspect.signature(Queue).parameters.values()
    queue = Queue("report", **{parameter.name: parameter.default for parameter in parameters} | options)
    assign_queue(queue)(lambda payload: None)
    assert detail_rule_of(find_assignment("report")).level == level


def test_the_typed_options_of_job_are_those_of_the_table():
    assert JobOptions.__optional_keys__ == set(option_names(Api.JOB))


def test_the_consumer_gets_each_option_of_the_handler():
    defaults = {name: option.default for name, option in OPTIONS.items() if option.scope is Scope.HANDLER}
    assert msgspec.structs.asdict(HandlerOptions()) == defaults


def test_each_option_has_an_example():
    assert EXAMPLES.keys() == OPTIONS.keys()


def test_the_help_of_job_begins_with_retries_and_timeouts():
    assert re.findall("Other Parameters: (.+)", job.__doc__)[0] == "Retries and timeouts"


@pytest.mark.parametrize("name", sorted(set(option_names(Api.JOB)) - {"missed"}))
def test_a_value_of_the_wrong_type_is_refused(name):
    with pytest.raises(DeclarationError, match=rf"'report': {name}\b"):
        job("report", **{name: object()})(lambda: None)


@pytest.mark.parametrize("name", sorted(set(HandlerOptions.__struct_fields__) & set(option_names(Api.JOB))))
def test_the_consumer_can_decode_each_merged_option(name):
    for job_name in ("first", "second"):
        job(job_name, queue="reports", **{"once": True, name: EXAMPLES[name]})(lambda: None)
    encoded = msgspec.msgpack.encode(find_assignment("reports").options)
    assert getattr(msgspec.msgpack.decode(encoded, type=HandlerOptions), name) == EXAMPLES[name]


@pytest.mark.parametrize(
    ("decorator", "options", "warning"),
    [
        (assign_queue, {"batch_size": 5}, "batch_size has no effect"),
        (job, {"missed": "all"}, "missed has no effect"),
    ],
)
def test_a_released_mistake_loads_with_a_warning(decorator, options, warning, caplog):
    decorator("report", **options)(lambda argument: None)
    assert caplog.text.count(warning) == 1


@pytest.mark.parametrize(
    ("decorator", "name", "value"),
    [
        (job, "max_attempts", True),
        (job, "max_bytes", True),
        (job, "backoff", False),
        (flow, "keep_results", 0),
        (flow, "using", 7),
        (flow, "batch_size", 5),
    ],
)
def test_a_wrong_value_is_refused(decorator, name, value):
    with pytest.raises(DeclarationError, match=name):
        decorator("report", **{name: value})(lambda argument: None)


def test_the_backend_for_tasks_takes_every_option_that_a_release_took():
    released = {"backoff", "max_attempts", "max_crashes", "retry_rules", "timeout", "limit", "rate", "max_bytes"}
    released |= {"concurrency", "dedicated", "max_concurrency", "processes", "recycle_events", "recycle_memory"}
    released |= {"keep_details", "keep_results", "search_by"}
    assert released <= set(option_names(Api.TASK_BACKEND))
