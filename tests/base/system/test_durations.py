"""Each duration in the public interface accepts a timedelta."""

import asyncio
import inspect
import re
from datetime import timedelta
from importlib import import_module
from typing import get_overloads

import pytest

import postroom
from postroom import Queue, Retry, RetryRule, assign_queue, configure, lifespan
from postroom.core.runtime.runtime import settings
from tests.public_interface import FOR_USERS, listed

NEED_DJANGO = ("postroom.django", "postroom.processors")
RESULTS = {"DeadLetter", "Event", "Flow", "JobStatus", "Progress", "QueueFigures", "Queue.decode"}
"""What Postroom builds or calls itself."""
NOT_DURATIONS = {"headers", "since", "parts", "twice", "out_of_order", "late", "crash_after_effect"}
MINUTE = timedelta(minutes=1)


def public_callables():
    for path, names in listed(FOR_USERS).items():
        for name in () if path.startswith(NEED_DJANGO) else sorted(names):
            public = getattr(import_module(path), name)
            yield name, public
            if inspect.isfunction(public):
                yield from ((name, overload) for overload in get_overloads(public))
            for method, function in inspect.getmembers(public, inspect.isfunction):
                if not method.startswith("_"):
                    yield f"{name}.{method}", function


def annotations_of(function):
    """Returns the annotations of the parameters, including those that ``**options`` takes from a TypedDict."""
    try:
        parameters = inspect.signature(function).parameters.values()
    except ValueError:  # an exception without a constructor of its own
        return {}
    annotations = {parameter.name: parameter.annotation for parameter in parameters}
    for options in getattr(annotations.get("options"), "__args__", ()):
        annotations |= getattr(options, "__annotations__", {})
    return annotations


def test_each_parameter_that_takes_seconds_takes_a_timedelta():
    durations = {
        f"{name}({parameter}=)": str(annotation)
        for name, function in public_callables()
        if name not in RESULTS and callable(function)
        for parameter, annotation in annotations_of(function).items()
        if parameter not in NOT_DURATIONS and re.search(r"\b(float|Duration)\b", str(annotation))
    }
    for option in ("backoff", "retry_for"):  # They are annotated as the attributes, in seconds. See the next test.
        durations.pop(f"RetryRule({option}=)", None)
    assert {"job(every=)", "Retry(after=)", "Job.with_options(delay=)", "Run.sleep(seconds=)"} <= durations.keys()
    assert [name for name, annotation in durations.items() if not re.search("timedelta|Duration", annotation)] == []


def test_retries_and_lifespans_keep_seconds(own_registry):
    def resource():
        yield

    assert Retry(after=MINUTE).after == 60
    assert RetryRule(backoff=MINUTE, retry_for=MINUTE) == RetryRule(backoff=60, retry_for=60)
    assert lifespan(resource, timeout=MINUTE).timeout == 60
    with pytest.raises(ValueError, match="from 0 to a year"):
        Retry(after=-MINUTE)


def test_settings_keep_their_units(own_registry, monkeypatch):
    monkeypatch.delenv("POSTROOM_PUBLISH_TIMEOUT", raising=False)
    configure(publish_timeout=MINUTE, history_days=timedelta(hours=36))
    assert (settings().publish_timeout, settings().history_days) == (60, 1.5)


@pytest.mark.usefixtures("own_registry", "postroom")
def test_a_request_waits_for_a_timedelta():
    echo = Queue("echo", int)

    @assign_queue(echo)
    def answer(number: int) -> int:
        return number

    assert postroom.queue_json_request(echo, 1, timeout=MINUTE) == 1
    assert asyncio.run(postroom.aqueue_json_request(echo, 2, timeout=MINUTE)) == 2
