"""A value that repeats a part by reference is refused before its JSON fills the memory."""

import subprocess
import sys
from dataclasses import dataclass
from functools import partial
from typing import Any

import msgspec
import pydantic
import pytest

from postroom import Queue, Run, flow, job, notify_flow, queue_json_publish, write_output
from postroom.base.wire.repetition import is_too_repetitive
from postroom.errors import JobFailed, WrongPayload
from tests.extensions.flows.conftest import own_runtime  # noqa: F401

REFUSAL = "repeats a list or another part by reference"


@dataclass
class Pair:
    left: Any
    right: Any


class StructPair(msgspec.Struct, gc=False):
    left: Any
    right: Any


class ModelPair(pydantic.BaseModel, extra="allow"):
    left: Any


PAIRS = {
    "list": lambda part: [part, part],
    "tuple": lambda part: (part, part),
    "dict": lambda part: {"left": part, "right": part},
    "frozendict": lambda part: frozendict(left=part, right=part),
    "dataclass": lambda part: Pair(part, part),
    "struct": lambda part: StructPair(part, part),
    "model": lambda part: ModelPair(left=part, right=part),
}


def doubled(times: int, pair=PAIRS["list"]) -> Any:
    value: Any = 1
    for _ in range(times):
        value = pair(value)
    return value


def repeated_text() -> list[str]:
    """Returns 20 MB of JSON, which would do the test's process no harm."""
    return ["x" * 10_000] * 2_000


@pytest.mark.parametrize("kind", PAIRS)
@pytest.mark.parametrize(("times", "expected"), [(12, False), (40, True), (3000, True)])
def test_every_kind_of_container_is_measured(kind, times, expected):
    is_refused = is_too_repetitive(doubled(times, PAIRS[kind]))  # pytest would print the value of an assertion
    assert is_refused == expected


def test_a_value_that_is_merely_large_or_contains_itself_is_left_to_the_encoder():
    tags = ("new", "paid")
    parent: list[Any] = ["x" * 1_000_000]
    parent += [[parent], [parent]]
    assert not is_too_repetitive([{"text": f"{number:01000}", "tags": tags} for number in range(20_000)])
    assert not is_too_repetitive(parent)


ENQUEUE = """
import resource
from postroom import job
from postroom.errors import WrongPayload

@job
def store(rows: list) -> None: ...

rows = [1]
for _ in range(40):
    rows = [rows, rows]
resource.setrlimit(resource.RLIMIT_DATA, (2**29, 2**29))
try:
    store.enqueue(rows)
except WrongPayload as error:
    print(error)
"""


@pytest.mark.medium
def test_a_list_that_was_doubled_40_times_is_refused_within_little_memory(tmp_path):
    done = subprocess.run([sys.executable, "-c", ENQUEUE], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert REFUSAL in done.stdout, done.stderr


def count(rows: list[str], number: int = 0) -> int:
    return len(rows) + number


def make_rows() -> list[str]:
    return repeated_text()


def test_arguments_payloads_and_notifications_are_refused(postroom):
    @flow
    def sell(run: Run, rows: list[str]) -> None: ...

    sends = [
        job(count).enqueue,
        sell.enqueue,
        partial(queue_json_publish, Queue("rows", list[str])),
        partial(notify_flow, sell, sell.enqueue([]), "rows"),
    ]
    for send in sends:
        with pytest.raises(WrongPayload, match=REFUSAL):
            send(repeated_text())


@pytest.mark.parametrize(
    "act",
    [
        pytest.param(lambda run: run.step(len, repeated_text()), id="argument"),
        pytest.param(lambda run: run.each(make_rows, [repeated_text()]), id="item"),
        pytest.param(lambda run: run.each(make_rows, ["x" * 1_000_000] * 2_000), id="all items"),
        pytest.param(lambda run: len(run.step(make_rows)), id="result"),
        pytest.param(lambda run: len(run.step(lambda: repeated_text())), id="result without a type"),
        pytest.param(lambda run: write_output(repeated_text()), id="output"),
    ],
)
def test_the_values_of_a_flow_are_refused(postroom, act):
    @flow(max_attempts=1)
    def sell(run: Run) -> None:
        act(run)

    with pytest.raises(JobFailed, match=REFUSAL):
        sell.result(sell.enqueue())


def test_a_kept_result_is_refused(postroom):
    @job(keep_results=60)
    def report() -> list[str]:
        return repeated_text()

    job_id = report.enqueue()
    postroom.drain()
    assert REFUSAL in str(report.status(job_id))


def test_a_modest_value_that_shares_a_list_arrives(postroom):
    @flow
    def sell(run: Run, rows: list[list[int]]) -> int:
        return run.step(lambda table: sum(map(sum, table)), [rows[0]] * len(rows))

    assert sell.result(sell.enqueue([[1] * 300] * 300)) == 90_000
