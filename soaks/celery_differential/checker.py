"""Compares what a program has done on the two workers, and checks its final states on Postroom."""

from collections import Counter
from collections.abc import Iterator

from .allowed import Difference
from .journal import Fact
from .programs import ENDINGS, Call, Program, calls_of, waiting_for

SIGNALS = {"task_success": "SUCCESS", "task_failure": "FAILURE", "task_revoked": "REVOKED"}


def facts_of(program: Program, journal: list[Fact]) -> Counter[Fact]:
    """Counts a program's facts. A state that is stored again counts once, because nobody can observe that."""
    facts = Counter(fact for fact in journal if fact.task.startswith(f"{program.name}."))
    return Counter({fact: 1 if fact.what == "stored" else count for fact, count in facts.items()})


def differences(celery: Counter[Fact], postroom: Counter[Fact]) -> list[Difference]:
    counted = (Difference(fact, celery[fact], postroom[fact]) for fact in sorted(celery | postroom))
    return [each for each in counted if each.celery != each.postroom]


def began_too_late(program: Program, facts: Counter[Fact]) -> bool:
    """Returns whether the subject's time limit came before its function began, as it can on a busy machine."""
    subject = program.subject
    return (
        any(option.endswith("time_limit") for option in ENDINGS[subject.ending])
        and not _details(facts, subject, "run")
        and any("TimeLimitExceeded" in fact.detail for fact in facts)
    )


def wrong_endings(program: Program, backend: str, facts: Counter[Fact]) -> Iterator[str]:
    """Describes each task that lacks exactly one final state, or the signal, callback and errback of that state."""
    if program.subject.ending == "killed_after_success" and backend == "disabled":
        return  # no worker can know of that success
    for call in calls_of(program.canvas):
        stored = _details(facts, call, "stored")
        if len(stored) > 1:
            yield f"{call.id} has several final states: {', '.join(stored)}"
        elif stored:
            yield from _wrong_effects(call, stored[0], facts)
        elif _must_end(call, program, backend, facts):
            yield f"{call.id} has no final state"


def _must_end(call: Call, program: Program, backend: str, facts: Counter[Fact]) -> bool:
    """Returns whether the task was published, or has the result of a chord. ``Ignore`` asks for no state."""
    if _details(facts, call, "published"):
        return call.ending != "ignores"
    ending = program.subject.ending
    if backend != "postroom" and ending in ("raises_base_exception", "raises_cancelled_error"):
        return False  # Celery's task chord_unlock raises the header's error again, and catches only Exception
    return ending != "ignores" and call.id in waiting_for(program, "chord")[-1:]


def _wrong_effects(call: Call, state: str, facts: Counter[Fact]) -> Iterator[str]:
    for last in _details(facts, call, "state"):
        if not last.startswith(state):
            yield f"{call.id} was {state}, but is {last} in the end"
    if not _details(facts, call, "published"):
        return
    expected = {signal: state == announced for signal, announced in SIGNALS.items()}
    expected.update(callback=call.link and state == "SUCCESS", errback=bool(call.errback) and state == "FAILURE")
    # Celery's tracer publishes the callback, then stores the result, and then sends the signal.
    if call.ending == "killed_after_success":
        expected.update(task_success=False)
    elif call.ending.startswith("backend_fails") and call.link:
        expected.update(callback=True, errback=False, on_failure=True)
    for what, is_expected in expected.items():
        if (count := len(_details(facts, call, what))) != is_expected:
            yield f"{call.id} is {state}, and its {what} ran {count} times"


def _details(facts: Counter[Fact], call: Call, what: str) -> list[str]:
    return [fact.detail for fact in facts.elements() if fact[:2] == (call.id, what)]
