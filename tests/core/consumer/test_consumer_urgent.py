"""Urgent events start before those that a consumer holds already."""

import pytest

from postroom.base.wire import headers as h
from tests.core.consumer.stage import Stage


@pytest.mark.medium
def test_an_urgent_event_overtakes_what_a_consumer_holds(either: Stage) -> None:
    stage = either
    stage.consumer("--queue", "hoarded", app="tests.apps.hoarding")
    stage.publish("hoarded", {"n": 0, "do": "gate"}, *({"n": number} for number in range(1, 101)))
    stage.until(lambda: stage.ns("begin") == [0] and stage.broker.figures("hoarded").ready == 0)
    stage.publish("hoarded", {"n": "urgent"}, headers={h.URGENT: True})
    stage.until(lambda: stage.broker.figures("hoarded").ready == 0)
    stage.open_gate()
    stage.until(lambda: len(stage.ns()) == 102)
    assert stage.ns()[:3] == [0, "urgent", 1]
