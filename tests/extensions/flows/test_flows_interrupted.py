"""Flows whose process dies, or loses the broker, at any point at which something is stored or published."""

import random
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

import pytest

from postroom import Queue, Retry, Run, StepFailed, flow, notify_flow, queue_json_publish
from postroom.brokers.base import ResultsTable
from postroom.errors import BrokerError
from postroom.extensions.flows import steps, waiting
from postroom.extensions.results.results import results
from postroom.publish.publish import publish_now
from postroom.runtime import runtime
from postroom.runtime.runtime import broker
from postroom.testing import faults
from postroom.testing.room import Room
from tests.extensions.flows.test_flow import Page, give_up, left_over, note, parse

FLOWS = range(3)


@pytest.fixture(autouse=True)
def _own_queues() -> Iterator[None]:
    snapshot = runtime.swap(runtime.current().copy())
    yield
    runtime.swap(snapshot)


class Mortal:
    """Sometimes, the process dies before or after a change. Its event comes again. Or the answer to a change is
    lost."""

    def __init__(self, table: ResultsTable, dice: random.Random) -> None:
        self._table = table
        self._dice = dice
        self.deaths = 0

    def __call__(self, statement: str, values: Sequence[Any], changes: bool) -> Any:
        if not changes:
            return self._table(statement, values, changes)
        self.perhaps_die()
        changed = self._table(statement, values, changes)
        self.perhaps_die()
        if self._dice.random() < 0.1:
            raise BrokerError("the connection was lost")
        return changed

    def publish(self, *arguments: Any) -> None:
        self.perhaps_die()
        publish_now(*arguments)
        self.perhaps_die()

    def perhaps_die(self) -> None:
        if self._dice.random() < 0.03:
            self.deaths += 1
            raise Retry("the process has died", after=1)


@pytest.mark.parametrize("seed", range(15))
def test_each_flow_ends_with_the_right_result(postroom: Room, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    @flow(Queue("shop", int, max_attempts=4, backoff=1))
    def sell(run: Run, order: int) -> list[object]:
        seen: list[object] = [run.step(note, f"pay {order}")]
        seen += run.each(parse, [Page(number) for number in range(5)])
        run.sleep(days=1)
        seen += run.all(partial(note, "x"), partial(note, "y"))
        try:
            run.step(give_up, "no")
        except StepFailed as failed:
            seen.append(failed.text)
        seen.append(run.wait_for("go", timeout=3600))
        return [*seen, run.step(note, "end")]

    dice = random.Random(seed)
    mortal = Mortal(results("shop").table, dice)
    ids = [queue_json_publish("shop", order) for order in FLOWS]
    for order in FLOWS:
        notify_flow("shop", ids[order], "go", order)
    with (
        monkeypatch.context() as patched,
        faults(twice=0.15, out_of_order=0.15, late=0.15, crash_after_effect=0.15, seed=seed),
    ):
        patched.setattr(broker(), "results", mortal)
        for module in (steps, waiting):
            patched.setattr(module, "publish_now", mortal.publish)
        assert postroom.drain(raises=False).buried == 0
    assert mortal.deaths
    pages = ",".join(f'{{"number":{number * 10}}}' for number in range(5))
    ended = [results("shop").one(event) for event in ids]
    assert [row and row.body.decode() for row in ended] == [
        f'["PAY {order}",{pages},"X","Y","no money",{order},"END"]' for order in FLOWS
    ]
    assert left_over() == 0
    assert [broker().figures(queue).ready for queue in ("shop", "shop.steps")] == [0, 0]
