"""Queues with limits, in a real consumer."""

import importlib
import json
import signal
import time
from itertools import combinations

import pytest

from postroom.base.formatting import describe_duration
from postroom.base.policy.checks import CheckState, CheckThresholds
from postroom.base.wire import headers as h
from postroom.operate.health.listing import list_queues
from postroom.operate.health.problems import ProblemFinder
from postroom.operate.health.queue_checks import check_queues
from testbed.waiting import TIMEOUT
from tests.core.consumer.limited_events import publish_pages
from tests.core.consumer.simulated import SimulatedStage
from tests.core.consumer.stage import Stage, kill


@pytest.mark.slow
def test_a_limited_queue_uses_all_its_slots(stage: Stage) -> None:
    """Each event waits until another one runs. So they fail if a slot stays empty although events wait."""
    stage.publish("pairs", *range(200))
    stage.consumer("--queue", "pairs", app="tests.apps.limited")
    stage.until(lambda: stage.empty("pairs"))
    assert sorted(stage.ns()) == list(range(200))


@pytest.mark.medium
@pytest.mark.parametrize(("queue", "keys", "minutes"), [("calls", 1, 99), ("calls_by_customer", 2, 49)])
def test_monitoring_knows_how_long_a_rate_needs(stage: Stage, queue: str, keys: int, minutes: int) -> None:
    for customer in "01":
        stage.publish(queue, *range(50), headers={h.LIMIT_KEY: customer if keys > 1 else ""})
    stage.consumer("--queue", queue, app="tests.apps.limited")

    def settled() -> bool:  # One event of each key has run.
        figures = stage.broker.figures(queue)
        return (figures.ready, figures.in_hand, len(stage.ns())) == (100 - keys, 0, keys)

    stage.until(settled)
    listing = list_queues(stage.broker, [queue], [])
    (state,) = listing.queues
    assert state.time_to_clear == minutes * 60
    (problem,) = ProblemFinder(stage.broker).find_in_queues(listing)
    assert problem.state is CheckState.BACKLOG_BURST
    assert problem.what.startswith(f"The queue is {describe_duration(minutes * 60)} behind.")
    assert f" {100 - keys} jobs are waiting." in problem.what
    (status, *_) = check_queues(stage.broker, "queues", [queue], lambda _: CheckThresholds()).statuses
    assert (status.level, status.state) == (problem.level, problem.state)


@pytest.mark.slow
def test_events_with_the_same_key_that_wait_run_once(stage: Stage) -> None:
    """More than a consumer takes at once. Those that are published while one runs are not covered by that."""
    stage.consumer("--queue", "pages", app="tests.apps.limited")
    publish_pages(stage, *({"page": page, "n": f"{page}0", "do": "gate"} for page in "ab"))
    stage.until(lambda: sorted(stage.ns("begin")) == ["a0", "b0"])
    publish_pages(stage, *({"page": page, "n": f"{page}{number}"} for number in range(1, 301) for page in "ab"))
    stage.until(lambda: (figures := stage.broker.figures("pages")).in_hand == 2 and figures.ready == 2)
    assert sorted(stage.ns("begin")) == ["a0", "b0"]
    stage.open_gate()
    stage.until(lambda: stage.empty("pages"))
    assert sorted(stage.ns()) == ["a0", "a300", "b0", "b300"]


def test_an_event_that_replaced_others_survives_its_consumer(simulated: SimulatedStage) -> None:
    publish_pages(simulated, *({"page": "a", "n": number, "do": "gate"} for number in range(20)))
    first = simulated.consumer("--queue", "pages", app="tests.apps.limited")
    simulated.until(lambda: simulated.ns("begin"))
    publish_pages(simulated, *({"page": "a", "n": number} for number in range(20, 40)))
    simulated.until(lambda: (figures := simulated.broker.figures("pages")).in_hand == 1 and figures.ready == 1)
    kill(first.pid)
    first.wait()
    simulated.open_gate()
    simulated.consumer("--queue", "pages", app="tests.apps.limited")
    simulated.until(lambda: simulated.empty("pages"))
    assert 39 in simulated.ns()


@pytest.mark.medium
@pytest.mark.parametrize("do", ["gate", "in C"])
def test_an_event_starts_when_the_old_code_frees_its_limit(simulated: SimulatedStage, do: str) -> None:
    """Nothing else happens that would make the consumer look for events that may start."""
    consumer = simulated.consumer("--queue", "pages", "--grace", "0.2", app="tests.apps.limited")
    publish_pages(simulated, {"page": "a", "n": 0, "do": do})
    simulated.until(lambda: simulated.ns("begin") == [0])
    publish_pages(simulated, {"page": "a", "n": 1})
    time.sleep(1)
    consumer.send_signal(signal.SIGHUP)
    simulated.until(lambda: "loaded the new code" in simulated.log())
    if do == "gate":
        simulated.open_gate()
    else:  # its executor must be killed
        (running,) = (event for report in simulated.broker.reports({"pages": 0}, TIMEOUT) for event in report.running)
        assert simulated.broker.cancel("pages", running.event, running=True)
    simulated.until(lambda: 1 in simulated.ns())


@pytest.mark.slow
def test_a_reload_adds_and_removes_a_rate_beside_an_order_and_removes_the_order(stage):
    def reload(expected, **options):
        (stage.folder / "options.json").write_text(json.dumps(options))
        count = stage.log().count(expected)
        consumer.send_signal(signal.SIGHUP)
        stage.until(lambda: stage.log().count(expected) > count)

    def limits():
        (report,) = stage.broker.reports({"changing": 0}, TIMEOUT)
        return report.limited

    (stage.folder / "options.json").write_text(json.dumps({"order_by": "n"}))
    stage.publish("changing", {"n": 1}, headers={h.KEY: "1"})
    consumer = stage.consumer("--queue", "changing", app="tests.apps.changing_options")
    stage.until(lambda: stage.ns() == [1])

    reload("loaded the new code", order_by="n", rate="1/h")
    for number in (2, 3):
        stage.publish("changing", {"n": number}, headers={h.KEY: str(number)})
    stage.until(lambda: 2 in stage.ns())
    assert limits().interval == 3600
    assert stage.ns("begin") == [1, 2]

    reload("loaded the new code", order_by="n")
    stage.until(lambda: stage.ns() == [1, 2, 3])
    assert limits() is None

    reload("the new options of changing are in force")


def test_events_without_the_key_of_unique_by_all_run(simulated: SimulatedStage) -> None:
    """Of another program, and from a time when the queue had a limit instead."""
    simulated.publish("pages", *({"n": number} for number in range(5)))
    simulated.publish("pages", *({"n": number} for number in range(5, 10)), headers={h.LIMIT_KEY: ""})
    simulated.consumer("--queue", "pages", app="tests.apps.limited")
    simulated.until(lambda: simulated.empty("pages"))
    assert sorted(simulated.ns()) == list(range(10))


@pytest.mark.medium
@pytest.mark.parametrize("name", ["for_all", "by_tenant", "ordered"])
def test_busy_workers_do_not_save_up_a_rate(simulated, name):
    app, workers = importlib.import_module("tests.apps.rate_beside_backlog"), 2
    tenants = [str(number % 40) if name == "ordered" else "large" for number in range(100)]
    getattr(app, name).enqueue_many([(tenant,) for tenant in tenants])
    for _ in range(workers):
        simulated.start("-m", "postroom", "worker", "--app", app.__name__, "--processes", "1", "--threads", "32")
    time.sleep(3)
    app.export.enqueue_many([(10,)] * 64)
    simulated.until(lambda: len(simulated.ns("begin")) == len(tenants), 30)
    starts = enumerate(sorted(simulated.ns("begin")))
    excess = max(last - first - (end - begin) * app.RATE for (first, begin), (last, end) in combinations(starts, 2))
    assert round(excess) <= workers
