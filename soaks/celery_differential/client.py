"""Publishes all programs of a round, revokes their tasks, waits until nothing more can happen and reads the states.

No task is consumed until all programs are published, so a revocation cannot race with the start of its task.
"""

import uuid
from collections import Counter

import celery
from celery.states import READY_STATES

from postroom import queue_figures
from testbed.apps.record import folder
from testbed.waiting import STARTUP_TIMEOUT, TIMEOUT, eventually

from .app import ON_CELERY, UNLOCK, app, barrier, plan, subjects
from .journal import Fact, note, read
from .programs import ENDINGS, Call, Canvas, calls_of

CONFIRMED = {"reply": True, "limit": 1, "timeout": TIMEOUT} if ON_CELERY else {}

_terminated: set[str] = set()


def main() -> None:
    if plan.backend != "disabled":
        app.backend.get_state("none")  # creates the tables before several processes try to
    if ON_CELERY:
        (folder() / "start").touch()
        eventually(lambda: app.control.ping(limit=1, timeout=0.5), "Celery's worker does not answer", STARTUP_TIMEOUT)
    _revoke("revoked_before_publish")
    for program in plan.programs:
        _signature(program.canvas).apply_async()
    _revoke("revoked_after_publish")
    if ON_CELERY:
        app.control.add_consumer("celery", **CONFIRMED)
    else:
        (folder() / "start").touch()
    eventually(lambda: _is_over() and _is_over(), "some tasks have not ended", 3 * TIMEOUT)
    if plan.backend != "disabled":
        for call in (call for program in plan.programs for call in calls_of(program.canvas)):
            stored = app.backend.get_task_meta(call.id, cache=False)
            result = [stored["result"]] if stored["status"] in READY_STATES else []
            note(call.id, "state", stored["status"], *result)


def _signature(node: Call | Canvas) -> celery.Signature:
    if isinstance(node, Canvas):
        parts = [_signature(part) for part in node.parts]
        if node.primitive == "chord":
            return celery.chord(parts[:-1], parts[-1])
        return getattr(celery, node.primitive)(*parts)
    signature = app.tasks[node.kind].s(ending=node.ending).set(task_id=node.id, **ENDINGS[node.ending])
    if node.link:
        signature.link(app.tasks["callback"].s(owner=node.id))
    if node.errback:
        signature.link_error(app.tasks[node.errback].s(owner=node.id))
    return signature


def _revoke(ending: str) -> None:
    for task_id in subjects:
        if subjects[task_id] == ending:
            app.control.revoke(task_id, **CONFIRMED)


def _terminate() -> None:
    """Terminates the tasks that wait for it. Only SIGKILL stops one that hangs on Celery's worker."""
    for task_id in {fact.task for fact in read(folder()) if fact.what == "run"} - _terminated:
        if (ending := subjects.get(task_id, "")).startswith("terminated"):
            _terminated.add(task_id)
            signal = "SIGKILL" if ending == "terminated_hangs" else "SIGTERM"
            app.control.revoke(task_id, terminate=True, signal=signal, **CONFIRMED)


def _is_over() -> bool:
    """Returns whether the worker is idle, and nothing has happened while a task passed through its whole queue and
    each waiting chord was polled. Every publish is in the journal, so no message can be on its way then."""
    _terminate()
    before = read(folder())
    if not (_have_arrived(before) and _is_idle()):
        return False
    polls = _waiting_chords()
    passed = folder() / f"barrier-{uuid.uuid4()}"
    barrier.delay(passed.name)

    def has_changed() -> bool:
        return read(folder()) != before

    def has_passed() -> bool:
        return passed.exists() and all(count > polls[chord] for chord, count in _waiting_chords().items())

    eventually(lambda: has_changed() or (has_passed() and _is_idle()), "the worker runs no more tasks")
    return not has_changed()


def _have_arrived(facts: list[Fact]) -> bool:
    """Returns whether the worker has seen each published task. A broker's figures can miss a retry that is due."""
    published = Counter(fact.task for fact in facts if fact.what == "published" and "." in fact.task)
    return published <= Counter(fact.task for fact in facts if fact.what in ("task_received", "task_revoked"))


def _is_idle() -> bool:
    if not ON_CELERY:
        (figures,) = queue_figures("celery.celery").values()
        return figures.ready == figures.in_hand == 0 and not figures.delayed
    inspect = app.control.inspect(limit=1, timeout=TIMEOUT)
    for ask in (inspect.scheduled, inspect.reserved, inspect.active):
        (requests,) = ask().values()
        if any(each.get("request", each)["name"] != UNLOCK for each in requests):
            return False
    return True


def _waiting_chords() -> Counter[str]:
    """Returns how often the poll of each unfinished chord was published."""
    polls = read(folder(), "polls")
    finished = {fact.task for fact in polls if fact.what not in ("published", "RETRY")}
    return Counter(fact.task for fact in polls if fact.what == "published" and fact.task not in finished)


if __name__ == "__main__":
    main()
