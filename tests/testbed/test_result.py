"""A case fails on a broken claim, and only reports an unmet goal."""

import json

from testbed.result import Result


def test_an_unmet_goal_is_reported_with_its_number_and_fails_nothing():
    result = Result("case")
    result.aim_at_least("speed", 6.5, 8)
    assert result.held
    assert result.describe_misses() == ["unmet goal: speed is 6.5, and should be at least 8"]
    assert json.loads(result.line())["goals"] == {"speed": {"at_least": 8, "met": False}}


def test_a_broken_claim_fails_the_case():
    result = Result("case")
    result.aim_at_most("wait", 1, 2)
    result.at_most("lost", 1, 0)
    assert not result.held
    assert result.describe_misses() == ["broken claim: lost is 1, and should be at most 0"]


def test_a_case_that_checks_nothing_fails():
    assert not Result("case").held
