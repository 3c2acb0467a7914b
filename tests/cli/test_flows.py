"""``postroom flows``, and how ``queues`` and ``check`` count them."""

import json
from collections.abc import Iterator
from functools import partial

import pytest

from postroom import Run, cancel_event, current_job, flow, notify_flow, queue_json_publish
from postroom.cli.main import main
from postroom.core.runtime import runtime
from postroom.core.runtime.runtime import broker
from postroom.testing.room import Room
from tests.operate.events.sample_flows import write_flows


@pytest.fixture(autouse=True)
def _flows(postroom: Room) -> None:
    write_flows(broker())


def printed(capsys: pytest.CaptureFixture[str], *words: str) -> str:
    assert main([*words]) == 0
    return capsys.readouterr().out


def test_flows_are_counted_and_listed(capsys: pytest.CaptureFixture[str]) -> None:
    heads, counts = printed(capsys, "flows").splitlines()
    assert heads.split() == ["QUEUE", "DEAD", "WAITING", "RUNNING", "SLEEPING"]
    assert counts.split() == ["shop", "1", "3", "0", "1"]
    heads, *lines = printed(capsys, "flows", "shop", "-n", "2").splitlines()
    assert heads.split() == ["ID", "STATE", "FOR"]
    assert [line.split()[:2] for line in lines] == [
        ["order-d", "dead"],
        ["order-1", "waiting"],
        ["order-2", "waiting"],
        ["order-s", "sleeping"],
        ["waiting:", "the"],
    ]
    assert lines[0].endswith("no \\x1b money")
    assert "of 3" in lines[-1]
    assert json.loads(printed(capsys, "flows", "shop", "--json").splitlines()[1])["step"] == "parse"


def test_one_flow_is_shown_with_its_steps(capsys: pytest.CaptureFixture[str]) -> None:
    shown = printed(capsys, "flows", "shop", "order-1")
    assert "waits for  step parse" in shown
    assert "17 of 1,000" in shown
    assert json.loads(printed(capsys, "flows", "shop", "order-1", "--json"))["steps"][0]["done"] == 17
    assert main(["flows", "shop", "nobody"]) == 1
    assert "has no flow whose id begins with 'nobody'" in capsys.readouterr().err


def test_a_queue_with_flows_that_wait_does_not_look_empty(capsys: pytest.CaptureFixture[str]) -> None:
    assert printed(capsys, "queues", "shop").rstrip().endswith("3 WAITING FLOWS")
    assert json.loads(printed(capsys, "queues", "--json"))["queues"][0]["waiting_flows"] == 3
    main(["check", "queues", "shop"])
    assert ". 3 flows are waiting. [" in capsys.readouterr().out


@pytest.fixture
def charged(postroom: Room) -> Iterator[list[int]]:
    """The turns in which the flow ``plan-1`` of ``plans`` has charged. It waits in its second turn."""
    previous, turns = runtime.swap(runtime.current().copy()), []

    def charge(turn: int) -> None:
        turns.append(turn)

    @flow("plans")
    def subscribe(run: Run, turn: int) -> None:
        run.step(partial(charge, turn))
        run.wait_for_any("renewed", "upgraded", timeout=3600)
        run.restart(turn + 1)

    notify_flow("plans", queue_json_publish("plans", 0, event_id="plan-1"), "renewed")
    postroom.drain(timeouts=False)
    yield turns
    runtime.swap(previous)


def test_a_flow_is_rewound_to_a_step_as_it_is_shown(
    postroom: Room, charged: list[int], capsys: pytest.CaptureFixture[str]
) -> None:
    shown = printed(capsys, "flows", "plans", "plan-1")
    assert "waits for  notification renewed or upgraded, until 2" in shown
    assert "restarts   1" in shown
    (line,) = [line for line in shown.splitlines() if ".charge: null" in line]
    step = line.split()[0]
    assert printed(capsys, "flows", "plans", "plan-1", "--rewind", step) == "plan-1 runs again from step partial@1\n"
    assert "now        about to continue" in printed(capsys, "flows", "plans", "plan-1")
    postroom.drain(timeouts=False)
    assert charged == [0, 1, 1]
    assert main(["flows", "plans", "plan-1", "--rewind", "partial"]) == 1
    assert "partial@1" in capsys.readouterr().err
    assert main(["flows", "plans", "--rewind", step]) == 1
    assert "is for one flow" in capsys.readouterr().err


def test_a_cancelled_flow_says_so(charged: list[int], capsys: pytest.CaptureFixture[str]) -> None:
    cancel_event("plans", "plan-1")
    for words in (["plans"], ["plans", "plan-1"]):
        shown = printed(capsys, "flows", *words)
        assert "cancelled, and has yet to compensate" in shown
        assert "until" not in shown


def test_timers_are_not_retries(charged: list[int], capsys: pytest.CaptureFixture[str]) -> None:
    assert printed(capsys, "queues", "plans.signals").splitlines()[1].split()[5:7] == ["0", "0"]  # no timers
    assert printed(capsys, "retry", "plans.signals", "--all").startswith("0 jobs")


def test_the_progress_of_a_waiting_flow_is_shown(postroom: Room, capsys: pytest.CaptureFixture[str]) -> None:
    @flow
    def export(run: Run) -> None:
        current_job().progress(3, 10, "page\x1b")
        run.wait_for("more")

    export.with_options(job_id="export-1").enqueue()
    postroom.drain(export)
    for words in (["flows", "export"], ["flows", "export", "export-1"], ["job", "export-1"]):
        assert "3 of 10: page\\x1b" in printed(capsys, *words)
        assert json.loads(printed(capsys, *words, "--json"))["progress"]["done"] == 3
