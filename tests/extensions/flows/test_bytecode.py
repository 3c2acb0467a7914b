"""A flow that 0.10 began on any Python recognizes its lambdas, although the compiler treats constants differently."""

import pytest

from postroom import flow, notify_flow
from postroom.extensions.flows import step_call
from postroom.extensions.flows.functions import location_of
from tests.extensions.flows.effects import do, effects

# The hashes that release 0.10 gives each lambda on these versions of Python.
PYTHONS = ["3.13", "3.14", "3.15"]
RELEASED = {
    "text": (lambda: do("a"), "5ac7544ce070", "5ac7544ce070", "5ac7544ce070"),
    "minus one": (lambda: do(str(-1)), "2356fe9e47c9", "b417cd0fcf99", "76151cd80c6d"),
    "common constants": (lambda: do("a" + str(True) + ""), "43c75cb56bf9", "43c75cb56bf9", "768fddc12276"),
    "folded": (lambda: do(str(60 * 60)), "61698eb7cb6c", "b3437eca3a38", "b3437eca3a38"),
    "slice": (lambda: do("abc"[len("") :] + str(dict(a=1))[1:2]), "d6fbf87d87e4", "3d53d898a9c3", "aa9bd47dbcf5"),  # noqa: C408
    "any": (lambda: do(str(any(n > 1 for n in range(3)))), "9b2480d669f2", "4a3b200379e8", "9b2480d669f2"),
    "all": (lambda: do(str((all(n for n in range(3)), False))), "c6ba6912239c", "8b45b7cb091c", "e880acaee761"),
}


@pytest.fixture
def resume(postroom, monkeypatch):
    """Returns a function that stores a step with this hash, resumes its flow, and returns the flow's state."""

    def resume(function, stored_hash):
        @flow(max_attempts=1)
        def sell(run):
            run.step(function)
            run.wait_for("go")

        flow_id = sell.enqueue()
        with monkeypatch.context() as released:
            released.setattr(step_call, "identity_of", lambda _: f"{location_of(function)} {stored_hash}")
            postroom.drain()
        notify_flow(sell, flow_id, "go")
        postroom.drain(raises=False)
        assert len(effects) == 1
        return sell.status(flow_id).state

    return resume


@pytest.mark.parametrize("python", PYTHONS)
@pytest.mark.parametrize("case", RELEASED)
def test_a_begun_flow_finishes_and_does_not_repeat_its_lambda(resume, case, python):
    function, *hashes = RELEASED[case]
    assert resume(function, hashes[PYTHONS.index(python)]) == "done"


def test_a_lambda_with_other_constants_is_not_mistaken_for_the_stored_one(resume):
    _, minus_one, *_ = RELEASED["minus one"]
    assert resume(lambda: do(str(1)), minus_one) == "dead"
