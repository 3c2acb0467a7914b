"""Middleware around consume, for every shape of worker."""

import pytest

from tests.core.consumer.simulated import SimulatedStage


@pytest.mark.medium
def test_around_consume_sees_each_attempt_and_its_error(simulated: SimulatedStage) -> None:
    ids: dict[str, list[str]] = {}
    for queue in ("single", "asynchronous"):
        ids[queue] = simulated.publish(queue, {"n": 1}, {"do": "fail"})
        ids[queue] += simulated.publish(queue, {"n": 3}, headers={"refuse": True})
    ids["several"] = simulated.publish("several", {"n": 1}, {"n": 2}, {"do": "fail"})
    simulated.consumer("--all", app="tests.apps.surrounded")
    simulated.until(lambda: [len(simulated.dead(queue)) for queue in ids] == [2, 2, 1])
    for queue in ("single", "asynchronous"):
        good, bad, refused = ids[queue]
        around = [(e["ids"], e["error"]) for e in simulated.effects("around") if e["queue"] == queue]
        assert around == [([good], None), ([bad], "ValueError"), ([bad], "ValueError")]
        assert "PermissionError: not this one" in simulated.reasons(queue)[refused]
    one, two, bad = ids["several"]
    around = [(e["ids"], e["error"]) for e in simulated.effects("around") if e["queue"] == "several"]
    # The batch, its halves, and the bad one once more.
    assert around[0] == ([one, two, bad], "ValueError")
    assert ([one], None) in around
    assert ([bad], "ValueError") in around
    assert simulated.reasons("several").keys() == {bad}
