"""One round of the soak celery-differential, and its checker. Many rounds: ``make soak CASE=celery-differential``."""

from collections import Counter

import pytest

from soaks.celery_differential.allowed import RULES, rule_for
from soaks.celery_differential.checker import differences, wrong_endings
from soaks.celery_differential.journal import Fact
from soaks.celery_differential.programs import Call, Canvas, Program
from soaks.celery_differential.soak import run
from testbed.scene import ROOT

SEED = 1252  # It draws a task that hangs in a chord, and kills of tasks that fail, are requeued and are retried.
FAILED = "a published; a stored FAILURE; a task_failure; a errback"
CHORD_FAILED = f"{FAILED}; d stored FAILURE"


def program(ending, kind="plain"):
    """Returns ``chord([a | b, c], d)``, in which ``a`` has this ending."""
    subject = Call("a", kind, ending, link=True, errback="queued")
    return Program("", Canvas("chord", [Canvas("chain", [subject, Call("b")]), Call("c"), Call("d")]), subject)


def facts(text):
    return Counter(Fact(*each.split(maxsplit=2)) for each in text.split(";") if each)


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_programs_end_as_on_celerys_worker(rabbit_node):
    result = run("sqlite", seed=SEED, rabbit=rabbit_node)
    assert result.held, result.line()


@pytest.mark.medium
@pytest.mark.parametrize("name", RULES)
def test_each_allowed_difference_is_a_row_of_the_manual(name):
    section = (ROOT / "docs/migrate/celery.md").read_text().split("## What differs")[1].split("\n## ")[0]
    (row,) = [line for line in section.splitlines() if line.startswith(f"| {RULES[name].row} |")]
    assert RULES[name].quote in row


@pytest.mark.medium
@pytest.mark.parametrize(
    ("subject", "celery", "postroom", "rule"),
    [
        ("hard_limit", "a errback; a errback", "a errback", "hard_limit_is_reported_once"),
        ("hard_limit", "a errback; a errback", "", None),
        ("raises", "a errback; a errback", "a errback", None),
        ("hard_limit", "a task_postrun None", "", "hard_limit_does_not_unwind"),
        ("hard_limit", "c task_postrun None", "", None),
        ("requeues_once", "a state PENDING", "a state FAILURE Reject", "impossible_requeue_fails"),
        ("requeues_once acks_late", "a state PENDING", "a state FAILURE Reject", None),
        ("terminated", "b state PENDING", "b stored REVOKED; d stored FAILURE", "revocation_ends_the_chain"),
        ("terminated", "", "c stored REVOKED; b run", None),
        ("terminated", "d state FAILURE ChordError", "d state PENDING", None),
        ("on_failure_raises", "a errback; a errback; a errback", "a errback", "first_failure_stands"),
        ("on_failure_raises", "a errback ValueError", "", None),
        ("on_retry_raises", "a stored FAILURE", "", "retry_stands"),
        ("on_retry_raises", "a stored SUCCESS", "", None),
        ("backend_fails_once", "a errback", "", "no_errback_follows_a_callback"),
        ("backend_fails_once", "a stored FAILURE; d errback", "", None),
        ("expired", "", "b stored REVOKED", "expiry_ends_the_chain"),
    ],
)
def test_a_rule_allows_only_its_own_difference(subject, celery, postroom, rule):
    mismatches = differences(facts(celery), facts(postroom))
    assert {rule_for(program(*subject.split()), each) for each in mismatches} == {rule}


@pytest.mark.medium
@pytest.mark.parametrize(
    ("journal", "wrong"),
    [
        (CHORD_FAILED, []),
        (FAILED, ["d has no final state"]),
        (f"{CHORD_FAILED}; c published", ["c has no final state"]),
        (f"{CHORD_FAILED}; a stored SUCCESS", ["a has several final states: FAILURE, SUCCESS"]),
        (f"{CHORD_FAILED}; a state STARTED", ["a was FAILURE, but is STARTED in the end"]),
        (f"{CHORD_FAILED}; a callback", ["a is FAILURE, and its callback ran 1 times"]),
        (f"{CHORD_FAILED}; a errback", ["a is FAILURE, and its errback ran 2 times"]),
        (f"{CHORD_FAILED}; c published; c stored REVOKED", ["c is REVOKED, and its task_revoked ran 0 times"]),
    ],
)
def test_each_task_needs_exactly_one_final_state(journal, wrong):
    assert list(wrong_endings(program("raises"), "postroom", facts(journal))) == wrong
