"""Whatever takes seconds also takes ``"10m"`` and a timedelta.

The options of declarations are tried in ``check_option_table.py``, and the settings of the bundled apps in
``check_durations.py``."""

import argparse
import asyncio
import re
import time
from contextlib import suppress
from datetime import timedelta
from decimal import Decimal

import pytest

from postroom import (
    Queue,
    Retry,
    RetryRule,
    Schedules,
    afind_jobs,
    aqueue_json_publish,
    aqueue_json_publish_many,
    aqueue_json_request,
    assign_queue,
    configure,
    find_jobs,
    flow,
    job,
    lifespan,
    queue_json_publish,
    queue_json_publish_many,
    queue_json_request,
)
from postroom.base.signals import Outage
from postroom.base.system.durations import in_seconds
from postroom.base.wire import headers as h
from postroom.cli.main import add_common_arguments, verb_module
from postroom.cli.verbs import GROUPS
from postroom.core.runtime.runtime import broker, settings
from postroom.errors import DeclarationError, PostroomError, SettingsError
from tests.public_interface import FOR_USERS, ROOT, listed

pytestmark = pytest.mark.usefixtures("own_registry")
ten_minutes = pytest.mark.parametrize("duration", ["10m", timedelta(minutes=10)], ids=str)


@pytest.mark.parametrize(
    ("value", "seconds"),
    [("30s", 30), ("10m", 600), ("1.5h", 5400), ("2d", 172_800), (" 5 m ", 300), ("0s", 0), (Decimal("1.5"), 1.5)],
)
def test_a_duration_is_a_number_with_one_unit(value, seconds):
    assert in_seconds(value) == seconds


@pytest.mark.parametrize("value", ["", "10", "m", "10M", "10ms", "1w", "1h30m", "-5s", "1e3s", b"10m", None, 1j])
def test_nothing_else_is_a_duration(value):
    assert in_seconds(value) is None


# The public interface

RESULTS = {"DeadLetter", "Event", "Flow", "JobStatus", "Progress", "QueueFigures", "RunningJob", "Views"}
"""What Postroom builds itself."""
NOT_DURATIONS = {
    "PostroomBackend.keep",  # These attributes tell the seconds of an option.
    "Queue.expires",
    "Queue.retry_for",
    "Route.expires",
    "Route.retry_for",
    "Outage.retry_for",
    "Retry.retry_for",
    "RetryRule.retry_for",
    "AsyncRun.sleep(parts)",  # as in days=1
    "Run.sleep(parts)",
    "token(since)",  # a position
    *(f"Faults.__init__({share})" for share in ("twice", "out_of_order", "late", "crash_after_effect")),
}
NAME_OF_A_TIME = re.compile(r"timeout|seconds|delay|interval|expires|duration|ttl|(?<![a-z])age", re.IGNORECASE)


def annotations_in(definition):
    """Yields the name and the annotation of each parameter of a function, or of each of a class and its fields."""
    if definition.is_function:
        for function in (definition, *(definition.overloads or ())):
            yield from ((f"{definition.name}({each.name})", each.annotation) for each in function.parameters)
    elif definition.is_attribute:
        yield definition.name, definition.annotation
    elif definition.is_class and definition.name not in RESULTS:
        for name, member in definition.all_members.items():
            if name in ("__init__", "__call__") or not name.startswith("_"):
                yield from ((f"{definition.name}.{name}", annotation) for name, annotation in annotations_in(member))


def public_annotations():
    import griffe
    from tools.api import CALLED_CLASSES, METHODS_FROM, OPTION_TYPES

    package = griffe.load("postroom", search_paths=[ROOT / "src"])
    paths = [f"{module}.{name}".partition(".")[2] for module, names in listed(FOR_USERS).items() for name in names]
    paths += [*CALLED_CLASSES.values(), *OPTION_TYPES.values(), *METHODS_FROM["Job"]]
    paths.append("processors.tasks.options.PostroomTask")
    return {(name, str(annotation)) for path in paths for name, annotation in annotations_in(package[path])}


@pytest.mark.slow
def test_whatever_takes_seconds_is_annotated_as_a_duration():
    annotations = public_annotations()
    durations = {name for name, annotation in annotations if re.search(r"\b(Duration|Pause|Every)\b", annotation)}
    assert durations >= {
        "JobOptions.every",
        "DeclareFlow.expires",
        "EnqueueOptions.delay",
        "PostroomTask.burst",
        "Run.sleep(seconds)",
        "Outage.__init__(lasted)",
        "PostroomMixin.advance(duration)",
        "QueueProcessingWorker.MAX_CONSUME_SECONDS",
    }

    def takes_only_seconds(name, annotation):
        types = set(re.findall(r"\w+", re.sub(r"Callable\[.*\]", "", annotation)))
        return bool(
            types & {"float", "timedelta"} or ("int" in types and NAME_OF_A_TIME.search(name.rpartition(".")[2]))
        )

    assert {name for name, annotation in annotations if takes_only_seconds(name, annotation)} == NOT_DURATIONS


@ten_minutes
def test_retries_and_lifespans_keep_seconds(duration):
    def resource():
        yield

    retry = Retry(after=duration, retry_for=duration)
    outage = Outage("down", after=duration, lasted=duration)
    assert (retry.after, retry.retry_for, outage.after, outage.lasted) == (600, 600, 600, 600)
    assert RetryRule(backoff=duration, retry_for=duration) == RetryRule(backoff=600, retry_for=600)
    assert RetryRule(backoff=[5, duration]) == RetryRule(backoff=(5, 600))
    assert lifespan(resource, timeout=duration).timeout == 600


@pytest.mark.parametrize("wrong", ["10 minutes", -timedelta(minutes=1)], ids=str)
def test_a_wrong_duration_is_refused_with_the_right_forms(postroom, wrong):
    @job(keep_results="1h")
    def nothing() -> None: ...

    for refused in (
        lambda: Retry(after=wrong),
        lambda: Retry(after=1, retry_for=wrong),
        lambda: Queue("late", expires=wrong),
        lambda: job(retry_rules={KeyError: RetryRule(retry_for=wrong)})(lambda: None),
        lambda: nothing.with_options(delay=wrong).enqueue(),
        lambda: nothing.result("7", timeout=wrong),
        lambda: find_jobs(nothing, timeout=wrong),
        lambda: postroom.advance(wrong),
    ):
        with pytest.raises((ValueError, PostroomError), match=r'give seconds .* "10m"'):
            refused()


def test_the_subclass_of_a_retry_may_set_a_duration(postroom):
    class Busy(Retry):
        def __init__(self):
            self.after = "10m"

    runs = []

    @job
    def call() -> None:
        runs.append("run")
        if len(runs) == 1:
            raise Busy

    call.enqueue()
    postroom.advance("9m")
    assert len(runs) == 1
    postroom.advance("2m")
    assert len(runs) == 2


@ten_minutes
def test_settings_keep_their_units(monkeypatch, duration):
    monkeypatch.delenv("POSTROOM_PUBLISH_TIMEOUT", raising=False)
    configure(publish_timeout=duration, history_days=duration)
    assert (settings().publish_timeout, settings().history_days) == (600, 1 / 144)


@pytest.mark.parametrize(("seconds", "days"), [("1.5m", "36h"), ("90", "1.5")])
def test_environment_variables_keep_their_units(monkeypatch, seconds, days):
    monkeypatch.setenv("POSTROOM_PUBLISH_TIMEOUT", seconds)
    monkeypatch.setenv("POSTROOM_HISTORY_DAYS", days)
    configure()
    assert (settings().publish_timeout, settings().history_days) == (90, 1.5)


@pytest.mark.parametrize("name", ["publish_timeout", "history_days"])
def test_a_wrong_setting_is_refused(monkeypatch, name):
    monkeypatch.setenv(f"POSTROOM_{name.upper()}", "a while")
    with pytest.raises(SettingsError, match=f"{name} from .* is 'a while': give .* a duration such as"):
        configure() or settings()


PUBLISHERS = {
    "with_options": lambda queue, **options: queue.with_options(**options).enqueue(),
    "queue_json_publish": lambda queue, **options: queue_json_publish(queue.queue, {}, **options),
    "queue_json_publish_many": lambda queue, **options: queue_json_publish_many(queue.queue, [{}], **options),
    "aqueue_json_publish": lambda queue, **options: asyncio.run(aqueue_json_publish(queue.queue, {}, **options)),
    "aqueue_json_publish_many": lambda queue, **options: asyncio.run(
        aqueue_json_publish_many(queue.queue, [{}], **options)
    ),
}


@ten_minutes
@pytest.mark.parametrize("publish", PUBLISHERS.values(), ids=PUBLISHERS)
def test_an_enqueue_stores_seconds(postroom, publish, duration):
    @job
    def remind() -> None: ...

    publish(remind, delay=duration, expires=duration, timeout=duration, hard_timeout=duration)
    ((due_in, message),) = broker().peek_delayed("remind", 10)
    assert (message.headers[h.TIMEOUT], message.headers[h.HARD_TIMEOUT]) == (600, 600)
    assert [due_in, message.headers[h.DEADLINE] - time.time()] == pytest.approx([600, 600], abs=60)


@ten_minutes
def test_requests_results_and_searches_take_a_timeout(postroom, duration):
    echo = Queue("echo", int)

    @assign_queue(echo)
    def answer(number: int) -> int:
        return number

    @job(keep_results=duration)
    def double(number: int) -> int:
        return 2 * number

    assert queue_json_request(echo, 1, timeout=duration) == 1
    assert asyncio.run(aqueue_json_request(echo, 2, timeout=duration)) == 2
    job_id = double.enqueue(2)
    assert len(find_jobs(double, timeout=duration)) == len(asyncio.run(afind_jobs(double, timeout=duration))) == 1
    postroom.drain()
    assert double.result(job_id, timeout=duration) == asyncio.run(double.aresult(job_id, timeout=duration)) == 4


@ten_minutes
def test_a_schedule_takes_an_interval(duration):
    schedules = Schedules(min_interval=duration)
    first, second = schedules.preview(duration, count=2)
    assert second - first == timedelta(minutes=10)
    with pytest.raises(DeclarationError):
        schedules.preview("9m")


PAUSES = {
    "sleep": lambda run, duration, fail: run.sleep(duration),
    "sleep with parts": lambda run, duration, fail: run.sleep("4m", minutes=6),
    "wait_for": lambda run, duration, fail: run.wait_for("paid", timeout=duration),
    "wait_for_any": lambda run, duration, fail: run.wait_for_any("paid", "gone", timeout=duration),
    "options": lambda run, duration, fail: run.options(backoff=[duration], timeout=duration, retry_for="1d").step(
        fail
    ),
}


@ten_minutes
@pytest.mark.parametrize("pause", PAUSES.values(), ids=PAUSES)
def test_a_flow_waits_for_a_duration(postroom, pause, duration):
    failures, ended = [], []

    def fail():
        if not failures:
            failures.append("failed")
            raise ConnectionError

    @flow
    def wait(run) -> None:
        with suppress(TimeoutError):
            pause(run, duration, fail)
        ended.append("ended")

    wait.enqueue()
    postroom.advance("8m", raises=False)
    assert not ended
    asyncio.run(postroom.aadvance("4m"))
    assert ended


# The commands

NOT_TIMES = {"N", "SIZE", "[HOST:]PORT"}
"""What the help calls the values of the other flags that are converted to numbers."""


def flags():
    """Yields the arguments of all commands."""
    verbs = [verb for verbs in GROUPS.values() for verb in verbs]
    for add_arguments in (add_common_arguments, *(verb_module(verb).add_arguments for verb in verbs)):
        parser = argparse.ArgumentParser()
        add_arguments(parser)
        yield from parser._actions  # argparse has no public way to list them


@pytest.mark.medium
def test_each_flag_that_takes_seconds_takes_a_duration():
    durations = set()
    for flag in flags():
        if flag.metavar == "DURATION":
            assert flag.type("1.5m") == flag.type("90") == 90
            for wrong in ("90x", "-1", "nan"):
                with pytest.raises(argparse.ArgumentTypeError, match="give seconds"):
                    flag.type(wrong)
        elif flag.metavar == "W,C":
            assert flag.type("30s,1.5m") == flag.type("30,90") == (30, 90)
        else:
            is_text = flag.type is None or flag.type is str.upper or flag.type.__name__ == "word"
            assert is_text or flag.metavar in NOT_TIMES, flag
            assert flag.nargs == 0 or not NAME_OF_A_TIME.search(f"{flag.dest} {flag.metavar}"), flag
            continue
        durations.update(flag.option_strings)
    assert durations >= {"--grace", "--kill-after", "--delay", "--timeout", "--burst", "--stuck"}
