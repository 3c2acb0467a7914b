"""A worker that damages its executor fails at most its own event, and the executor loses no slot."""

import os
import signal

import pytest

from postroom.base.wire import headers as h
from tests.core.consumer.stage import Stage, alive, children


@pytest.mark.medium
def test_an_exception_that_cannot_be_shown_costs_no_slot(stage: Stage) -> None:
    shown = {"delegating": "tests.apps.acts.Delegating: no inner", "syntax": "SyntaxError: bytes (page.tmpl, line 1)"}
    queues = ("threads", "tasks", "batch")
    bad = {}
    for queue in queues:
        for do, said in shown.items():  # one more of each than there are slots
            bad |= dict.fromkeys(stage.publish(queue, *({"do": do} for _ in range(5))), said)
    consumer = stage.consumer(*(word for queue in queues for word in ("--queue", queue)))
    for queue in queues:
        stage.until(lambda: len(stage.dead(queue)) == 10)  # noqa: B023
        stage.publish(queue, {"n": "good"})
        stage.until(lambda: stage.empty(queue))  # noqa: B023
        for letter in stage.dead(queue):
            assert bad.pop(letter.id) in h.text(letter.headers, h.REASON)
            assert "acts.py" in h.text(letter.headers, h.TRACEBACK)
    assert bad == {}
    assert "another is started" not in stage.log(consumer)


@pytest.mark.medium
def test_a_worker_that_cancels_all_tasks_or_stops_the_loop(stage: Stage) -> None:
    """Some of its neighbours have not begun then, and others wait for something."""
    stage.publish("tasks", *({"do": "gate", "n": n} for n in range(2)))
    consumer = stage.consumer("--queue", "tasks")
    stage.until(lambda: len(stage.ns("begin")) == 2)
    stage.publish("tasks", {"do": "cancel all", "n": "bad"}, {"do": "stop the loop", "n": "bad"}, {"n": 2}, {"n": 3})
    stage.open_gate()
    stage.until(lambda: {0, 1, 2, 3} <= set(stage.ns()) and stage.empty("tasks"))
    assert stage.dead("tasks") == []
    assert "another is started" not in stage.log(consumer)
    assert stage.stop(consumer) == 0


@pytest.mark.medium
def test_a_consumer_in_one_process_survives_hostile_handlers(stage: Stage) -> None:
    stage.publish("plain", {"do": "delegating"}, {"do": "fork and go on", "child": "ok"}, {"n": 1})
    stage.publish("tasks", {"do": "cancel all"}, {"do": "stop the loop"}, {"do": "syntax"}, {"n": 2})
    consumer = stage.consumer("--queue", "plain", "--queue", "tasks", "--in-process")
    stage.until(lambda: stage.dead("plain") and stage.dead("tasks") and {1, 2} <= set(stage.ns()))
    stage.until(lambda: stage.empty("plain") and stage.empty("tasks"))
    assert [len(stage.dead(queue)) for queue in ("plain", "tasks")] == [1, 1]
    assert stage.stop(consumer) == 0


@pytest.mark.medium
def test_a_forked_child_ends_where_it_would_return(stage: Stage) -> None:
    queues = ("plain", "threads", "tasks")
    how = {
        f"{queue} {do}": (do, status) for queue in queues for do, status in (("ok", 0), ("sys.exit", 4), ("fail", 1))
    }
    for n, (do, _) in how.items():
        stage.publish(n.split()[0], {"do": "fork and go on", "child": do, "n": n})
    consumer = stage.consumer(*(word for queue in queues for word in ("--queue", queue)))
    stage.until(lambda: all(map(stage.empty, queues)))
    assert {effect["n"]: effect["status"] for effect in stage.effects("forked")} == {
        n: status for n, (_, status) in how.items()
    }
    assert len(stage.effects("forked")) == len(how)
    assert not any(map(stage.dead, queues))
    assert stage.stop(consumer) == 0


@pytest.mark.medium
def test_what_a_worker_started_ends_with_its_executor(stage: Stage) -> None:
    stage.publish("plain", {"do": "leave a process"})
    consumer = stage.consumer("--queue", "plain")
    stage.until(lambda: stage.effects("grandchild") and stage.empty("plain"))
    child = stage.effects("grandchild")[0]["child"]
    assert alive(child)
    assert stage.stop(consumer) == 0
    stage.until(lambda: not alive(child))


@pytest.mark.slow
def test_an_executor_that_begins_nothing_is_replaced(stage: Stage) -> None:
    """It was stopped with no event in hand, so no time limit runs."""
    stage.publish("threads", {"n": 0})
    consumer = stage.consumer("--queue", "threads")
    stage.until(lambda: stage.ns() == [0] and stage.empty("threads"))
    os.kill(children(consumer.pid)[0], signal.SIGSTOP)
    stage.publish("threads", {"n": 1})
    stage.until(lambda: stage.ns() == [0, 1] and stage.empty("threads"))
    assert "has started none for 10 s" in stage.log(consumer)
    assert stage.stop(consumer) == 0


@pytest.mark.medium
def test_a_signal_handler_that_outlives_its_event(stage: Stage) -> None:
    """It raises where nobody catches it, as no event is in hand: the executor is replaced."""
    stage.publish("plain", {"do": "alarm"})
    consumer = stage.consumer("--queue", "plain")
    stage.until(lambda: "another is started" in stage.log(consumer))
    stage.publish("plain", {"n": 1})
    stage.until(lambda: 1 in stage.ns() and stage.empty("plain"))
    assert stage.dead("plain") == []


@pytest.mark.slow
def test_a_parent_that_has_blocked_or_ignores_signals(stage: Stage) -> None:
    (stage.folder / "start.py").write_text(
        "import os, signal, sys\n"
        "signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGCHLD, signal.SIGTERM, signal.SIGALRM])\n"
        "signal.signal(signal.SIGCHLD, signal.SIG_IGN)\n"
        "os.execv(sys.executable, [sys.executable, *sys.argv[1:]])\n"
    )
    consumer = stage.start(
        str(stage.folder / "start.py"),
        "-m",
        "postroom",
        "process_queue",
        "--app",
        "tests.apps.shapes",
        "--queue",
        "quick",
    )
    stage.publish("quick", {"do": "kill"}, {"n": 1})
    stage.until(lambda: stage.dead("quick") and stage.ns() == [1] and stage.empty("quick"))
    (late,) = stage.publish("quick", {"do": "sleep"})
    stage.until(lambda: late in stage.reasons("quick"))
    assert "TimeLimitReached" in stage.reasons("quick")[late]
    assert stage.stop(consumer) == 0
