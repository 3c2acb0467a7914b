"""Urgent events start before those that a consumer holds already."""

from postroom.wire import headers as h
from tests.consumer.simulated import SimulatedStage


def test_an_urgent_event_overtakes_what_a_consumer_holds(simulated: SimulatedStage) -> None:
    simulated.consumer("--queue", "hoarded", app="tests.apps.hoarding")
    simulated.publish("hoarded", {"n": 0, "do": "gate"}, *({"n": number} for number in range(1, 101)))
    simulated.until(lambda: simulated.ns("begin") == [0] and simulated.broker.figures("hoarded").ready == 0)
    simulated.publish("hoarded", {"n": "urgent"}, headers={h.URGENT: True})
    simulated.until(lambda: simulated.broker.figures("hoarded").ready == 0)
    simulated.open_gate()
    simulated.until(lambda: len(simulated.ns()) == 102)
    assert simulated.ns()[:3] == [0, "urgent", 1]
