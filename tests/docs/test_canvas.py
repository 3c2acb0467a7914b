"""What the guides say of flows: each returns what Celery's canvas returns, and those for RQ and Dramatiq run."""

import re
from collections.abc import Iterator
from functools import partial
from itertools import batched

import celery
import pytest

from postroom import Run, StepFailed, flow, queue_json_publish
from postroom.core.runtime import runtime
from postroom.testing.room import Room

from .pages import ROOT

_ROW = re.compile(r"^\| `([^`]+)`.* \| (`[^`]+`(?:<br>`[^`]+`)*).* \|$", re.MULTILINE)


@pytest.fixture(autouse=True)
def _own_queues() -> Iterator[None]:
    snapshot = runtime.swap(runtime.current().copy())
    yield
    runtime.swap(snapshot)


def add(a, b):
    return a + b


def double(n):
    return 2 * n


def double_all(numbers):
    return [double(n) for n in numbers]


def total(numbers):
    return sum(numbers)


def fail(number):
    raise ValueError(number)


def rows(guide: str = "reference/celery") -> list[tuple[str, str]]:
    """The other system's code and the flow's, of each row of the table."""
    page = (ROOT / "docs" / f"{guide}.md").read_text("utf-8")
    return [(left, right.strip("`").replace("`<br>`", "\n")) for left, right in _ROW.findall(page) if "run." in right]


def by_celery(text, **functions):
    app = celery.Celery(broker="memory://", backend="cache+memory://", set_as_current=False)
    app.conf.update(task_always_eager=True, task_store_eager_result=True)
    tasks = {name: app.task(function) for name, function in functions.items()}
    result = eval(text, {**tasks, "chain": celery.chain, "group": celery.group, "chord": celery.chord})
    return result.get(propagate=False)


def by_flow(text, postroom, **functions):
    names = {**functions, "partial": partial, "StepFailed": StepFailed, "batched": batched}
    *before, last = text.split("\n")
    returned = []

    @flow("canvas")
    def canvas(run: Run) -> None:
        own = {**names, "run": run}
        if last.startswith(" "):  # a statement of several lines
            exec(text, own)
        else:
            exec("\n".join(before), own)
            returned.append(eval(last, own))

    queue_json_publish("canvas", None)
    postroom.drain(raises=False)
    return returned[-1] if returned else None


@pytest.mark.parametrize(("left", "right"), [row for row in rows() if "fail" not in row[0]])
def test_a_flow_returns_what_celery_returns(left: str, right: str, postroom: Room) -> None:
    functions = {"add": add, "double": double, "double_all": double_all, "total": total}
    assert by_flow(right, postroom, **functions) == by_celery(left, **functions)


def test_a_flow_handles_errors_as_celery_does(postroom: Room) -> None:
    reported = []

    def report(*about):
        reported.append(about)

    [(left, right)] = [row for row in rows() if "fail" in row[0]]
    by_celery(left, fail=fail, report=report)
    by_flow(right, postroom, fail=fail, report=report)
    assert len(reported) == 2


def report():
    return "a report"


def chart():
    return "a chart"


@pytest.mark.parametrize(("left", "right"), rows("migrate/others"))
def test_a_job_runs_after_those_that_it_depends_on(left: str, right: str, postroom: Room) -> None:
    sent = []

    def send(*parts):
        sent.append(parts)

    by_flow(right, postroom, report=report, chart=chart, send=send)
    assert sent == [("a report", "a chart") if "chart" in left else ("a report",)]
