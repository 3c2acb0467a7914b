"""``postroom flows``, and how ``queues`` and ``check`` count them."""

import json

import pytest

from postroom.cli.main import main
from postroom.runtime.runtime import broker
from postroom.testing.room import Room
from tests.operate.test_flows import write_flows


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
    assert "; 3 waiting flows [" in capsys.readouterr().out
