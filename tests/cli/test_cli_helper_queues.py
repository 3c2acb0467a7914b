"""Commands show a flow's queues of steps and signals as a part of the flow."""

import json
import re
import time

import pytest

from postroom import Run, flow
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message, new_id
from postroom.cli.main import main
from postroom.core.runtime.runtime import broker
from testbed.waiting import TIMEOUT

QUEUES = ["orders", "orders.signals", "orders.steps"]


@pytest.fixture(autouse=True)
def orders(own_registry, postroom):
    @flow
    def orders(run: Run) -> None:
        run.wait_for("paid", timeout=3600)

    orders.enqueue()
    postroom.drain(timeouts=False)


@pytest.fixture
def printed(capsys):
    def printed(*words):
        assert main(list(words)) == 0
        return capsys.readouterr().out

    return printed


def read_rows(table):
    """Returns the rows by their queues. The remarks have the key ``""``."""
    headings, *rows = (re.split(r"\s{2,}", line) for line in table.splitlines())
    return {row[0]: dict(zip([*headings, ""], row, strict=False)) for row in rows}


def message(**headers):
    return Message(new_id(), b"{}", headers, time.time())


def fill_queues():
    for queue in QUEUES:
        broker().publish(queue, [message()], 0, TIMEOUT)
    broker().publish("orders.steps", [message(**{h.ATTEMPTS: 1})], 600, TIMEOUT)
    broker().queue("orders.signals").dead.append(message())


@pytest.mark.parametrize("words", [[], ["orders"], ["--sort", "time"]], ids=str)
def test_a_flow_is_one_line_that_hides_no_job(printed, words):
    fill_queues()
    rows = read_rows(printed("queues", *words))
    assert not rows.keys() & {"orders.steps", "orders.signals"}
    assert rows["orders"].items() >= {"READY": "3", "RETRYING": "1", "SCHEDULED": "0", "DEAD": "1"}.items()
    assert rows["orders"][""].endswith("1 READY AND 1 RETRYING IN orders.steps, 1 READY AND 1 DEAD IN orders.signals")


def test_a_helper_queue_is_named_only_for_what_is_its_own(printed):
    assert read_rows(printed("queues"))["orders"][""] == "1 WAITING FLOW"
    printed("pause", "orders")
    assert read_rows(printed("queues"))["orders"][""] == "PAUSED, 1 WAITING FLOW"
    printed("resume", "orders")
    printed("pause", "orders.signals")
    assert read_rows(printed("queues"))["orders"][""] == "1 WAITING FLOW, PAUSED IN orders.signals"


def test_a_helper_queue_can_be_shown_alone(printed):
    fill_queues()
    rows = read_rows(printed("queues", "orders.steps"))
    assert {queue: row["READY"] for queue, row in rows.items()} == {"orders.steps": "1"}


def test_scripts_get_each_queue_separately(printed):
    def read_ready(*names):
        return {each["queue"]: each["ready"] for each in json.loads(printed("queues", *names, "--json"))["queues"]}

    fill_queues()
    assert read_ready().items() >= dict.fromkeys(QUEUES, 1).items()
    assert read_ready("orders") == {"orders": 1}


def test_a_search_of_a_flow_finds_its_signals_but_not_its_timers(printed):
    fill_queues()
    hits = map(json.loads, printed("search", "--queue", "orders", "--json").splitlines())
    assert sorted(hit["state"] for hit in hits if hit["queue"] == "orders.signals") == ["dead", "ready"]


def test_signals_are_cancelled_only_if_their_queue_is_named(printed):
    fill_queues()
    printed("search", "--queue", "orders", "--state", "ready", "--cancel", "--yes")
    assert [broker().figures(queue).ready for queue in QUEUES] == [0, 1, 0]
    printed("search", "--queue", "orders.signals", "--state", "ready", "--cancel", "--yes")
    assert broker().figures("orders.signals").ready == 0
