"""The differences that are allowed. Each rule quotes its row of "What differs" in docs/migrate/celery.md."""

from collections.abc import Callable
from typing import NamedTuple

from .journal import Fact
from .programs import KINDS, Program, waiting_for

HARD_LIMITS = ("hard_limit", "soft_limit_swallowed")
REVOCATIONS = ("revoked", "terminated")


class Difference(NamedTuple):
    """A fact, and how often each worker has recorded it."""

    fact: Fact
    celery: int
    postroom: int

    def __str__(self) -> str:
        return f"{self.fact.task} {self.fact.text}: {self.celery} on Celery, {self.postroom} on Postroom"


Condition = Callable[[Program, Difference], bool]


class Rule(NamedTuple):
    row: str
    quote: str
    endings: tuple[str, ...]
    allows: Condition


RULES: dict[str, Rule] = {}


def rule_for(program: Program, difference: Difference) -> str | None:
    """Returns the name of the rule that allows the difference, if there is one."""
    for name, each in RULES.items():
        if program.subject.ending.startswith(each.endings) and each.allows(program, difference):
            return name
    return None


def rule(row: str, quote: str, endings: tuple[str, ...]) -> Callable[[Condition], Condition]:
    """Registers a rule for the programs whose subject has an ending that begins with one of ``endings``."""

    def register(allows: Condition) -> Condition:
        RULES[allows.__name__] = Rule(row, quote, endings, allows)
        return allows

    return register


@rule("`time_limit`", "Errbacks and `task_failure` run once, where Celery runs them twice", HARD_LIMITS)
def hard_limit_is_reported_once(program: Program, difference: Difference) -> bool:
    fact, *counts = difference
    return fact.task == program.subject.id and fact.what in ("errback", "task_failure") and counts == [2, 1]


@rule("`time_limit`", "`finally` blocks and `task_postrun` do not run", HARD_LIMITS)
def hard_limit_does_not_unwind(program: Program, difference: Difference) -> bool:
    return difference == (Fact(program.subject.id, "task_postrun", "None"), 1, 0)


@rule("`Reject(requeue=True)` without `acks_late`", "The task fails", ("requeues_once",))
def impossible_requeue_fails(program: Program, difference: Difference) -> bool:
    if KINDS[program.subject.kind].get("acks_late"):
        return False
    task = difference.fact.task
    if task == program.subject.id:
        signals = "task_failure Reject", "errback Reject", "errback"
        return _ends_only_on_postroom(difference, "FAILURE", "Reject", *signals)
    if task in waiting_for(program, "chain"):
        return _ends_only_on_postroom(difference, "FAILURE", "Reject")
    return _chord_fails_only_on_postroom(program, difference)


@rule("`revoke`, also by stamped headers", "Its chord fails, and the rest of its chain is revoked too", REVOCATIONS)
def revocation_ends_the_chain(program: Program, difference: Difference) -> bool:
    rest = waiting_for(program, "chain")
    if difference.fact.task in rest:
        return _ends_only_on_postroom(difference, "REVOKED", "TaskRevokedError")
    return bool(rest) and _chord_fails_only_on_postroom(program, difference)


@rule("`expires`", "the rest of its chain is revoked too", ("expired",))
def expiry_ends_the_chain(program: Program, difference: Difference) -> bool:
    return revocation_ends_the_chain(program, difference)


@rule("`on_failure` or `on_retry` raises", "The task keeps its failure", ("on_failure_raises",))
def first_failure_stands(program: Program, difference: Difference) -> bool:
    fact, *counts = difference
    is_subject = fact.task == program.subject.id
    if fact.what == "state" and (is_subject or fact.task in waiting_for(program, "chain")):
        return (fact.detail, *counts) in {("FAILURE LookupError", 1, 0), ("FAILURE ValueError", 0, 1)}
    return _of_subject(program, difference) in {
        ("errback", 3, 1),
        ("errback LookupError", 2, 0),
        ("on_failure LookupError", 1, 0),
        ("task_failure LookupError", 1, 0),
        ("task_failure ValueError", 0, 1),
    }


@rule("`on_failure` or `on_retry` raises", "or its retry", ("on_retry_raises",))
def retry_stands(program: Program, difference: Difference) -> bool:
    failure = "stored FAILURE", "errback", "errback LookupError", "on_failure LookupError", "task_failure LookupError"
    return _of_subject(program, difference) in {(each, 1, 0) for each in failure}


@rule("the result cannot be stored", "it fails with `ResultNotStored`, without errbacks", ("backend_fails",))
def no_errback_follows_a_callback(program: Program, difference: Difference) -> bool:
    return program.subject.link and _of_subject(program, difference) in {
        ("errback", 1, 0),
        ("errback ConnectionError", 1, 0),
        ("state FAILURE ConnectionError", 1, 0),
        ("state FAILURE ResultNotStored", 0, 1),
        ("on_failure ConnectionError", 1, 0),
        ("on_failure ResultNotStored", 0, 1),
        ("task_failure ConnectionError", 1, 0),
        ("task_failure ResultNotStored", 0, 1),
    }


def _of_subject(program: Program, difference: Difference) -> tuple[str, int, int] | None:
    """Returns the text and the counts of a difference, or None if it concerns another task than the subject."""
    fact, celery, postroom = difference
    return (fact.text, celery, postroom) if fact.task == program.subject.id else None


def _chord_fails_only_on_postroom(program: Program, difference: Difference) -> bool:
    is_body = difference.fact.task in waiting_for(program, "chord")
    return is_body and _ends_only_on_postroom(difference, "FAILURE", "ChordError", "errback ChordError", "errback")


def _ends_only_on_postroom(difference: Difference, state: str, error: str, *effects: str) -> bool:
    """Returns whether the difference is part of this: the task never ends on Celery's worker, and on Postroom it has
    this state and error, with these further effects."""
    fact, *counts = difference
    if counts == [1, 0]:
        return fact.text in ("state PENDING", "state STARTED")
    return counts == [0, 1] and fact.text in (f"stored {state}", f"state {state} {error}", *effects)
