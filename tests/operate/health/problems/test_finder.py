"""Problems that need minutes to arise, from records that are dated back."""

import time
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import msgspec
import pytest

from postroom import assign_queue
from postroom.base.policy.checks import CheckState, Level
from postroom.base.policy.failures import FailureReport, RecentAttempts, RecentFailure
from postroom.base.policy.report import ExecutorReport
from postroom.base.problem import Problem
from postroom.base.wire.message import Message, new_id
from postroom.base.wire.stream import Entry
from postroom.brokers.base import Broker
from postroom.brokers.connect import connect
from postroom.brokers.interface.inspection import Figures
from postroom.core.consumer.schedules.schedule_publisher import (
    ScheduleRecord,
    ScheduleRecordKind,
    schedule_stream_name,
)
from postroom.errors import BrokerError
from postroom.operate.events import audit
from postroom.operate.health.listing import ListedQueue, QueueListing
from postroom.operate.health.problems import ProblemFinder
from postroom.operate.health.problems.failures import find_frequent_failures
from testbed.waiting import TIMEOUT
from tests.base.policy.sample_reports import make_report

pytestmark = pytest.mark.usefixtures("own_registry")


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[Broker]:
    with closing(connect(f"sqlite:///{tmp_path}/postroom.db")) as broker:
        broker.declare("q")
        yield broker


def find_problems(broker: Broker, *queues: str, **report: Any) -> list[Problem]:
    """Returns the problems of queues whose consumer reports this."""
    figures = msgspec.structs.replace(broker.figures("q"), consumers=1)
    states = [
        ListedQueue(queue, figures, reports=[make_report(queue=queue, **report)], asked=True)
        for queue in queues or ["q"]
    ]
    return ProblemFinder(broker).find_in_queues(QueueListing(states, 0))


def append(broker: Broker, stream: str, record: object) -> None:
    broker.publish(stream, [Message(new_id(), msgspec.json.encode(record), {}, time.time())], 0, TIMEOUT)


def test_an_old_pause_says_who_and_why(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    broker.pause("q")
    audit.record_change(broker, audit.Actor("ada", "command"), "pause", "q", "paused q", "migration")
    (short,) = find_problems(broker)
    assert (short.state, short.alerts) == (CheckState.PAUSED, False)
    now = time.time()
    monkeypatch.setattr(time, "time", lambda: now + 7200)
    (old,) = find_problems(broker)
    assert (old.state, old.alerts) == (CheckState.OLD_PAUSE, True)
    assert 'paused 2 hours ago by ada. The reason was "migration".' in old.what


def test_a_late_schedule_is_reported_unless_its_queue_is_paused(broker: Broker) -> None:
    assign_queue("q", every="1m")(lambda _: None)
    append(
        broker,
        schedule_stream_name("q"),
        ScheduleRecord(ScheduleRecordKind.DONE, "every 1m", datetime.now(UTC) - timedelta(minutes=5)),
    )
    (late,) = find_problems(broker)
    assert late.state is CheckState.SCHEDULE_LATE
    assert "No worker has enqueued its job" in late.what
    broker.pause("q")
    assert [problem.state for problem in find_problems(broker)] == [CheckState.PAUSED]
    broker.resume("q")
    append(broker, schedule_stream_name("q"), ScheduleRecord(ScheduleRecordKind.DONE, "every 1m", datetime.now(UTC)))
    assert find_problems(broker) == []


def test_a_schedule_whose_runs_fail_is_broken(broker: Broker) -> None:
    assign_queue("q", every="1m")(lambda _: None)
    append(broker, schedule_stream_name("q"), ScheduleRecord(ScheduleRecordKind.DONE, "every 1m", datetime.now(UTC)))
    (broken,) = find_problems(broker, failures=FailureReport(90.0, [RecentFailure("q@now", 5.0, 3, "OSError")]))
    assert (
        broken.what
        == "The scheduled job (every 1m) keeps failing. The last 3 attempts failed, the latest with OSError."
    )


def test_a_backlog_names_the_release_since_which_events_are_slower(broker: Broker) -> None:
    for ago, seconds, release in ((240, 10, "v1"), (180, 10, "v1"), (60, 500, "v2")):
        queues = {"q": [100, 0, 0, 0, 0, seconds]}
        append(
            broker,
            "metrics.stream",
            {"host": "a", "pid": 1, "at": time.time() - ago, "queues": queues, "release": release},
        )
    broker.publish("q", [Message(new_id(), b"{}", {}, time.time()) for _ in range(100)], 0, TIMEOUT)
    (backlog,) = find_problems(broker, mean=5.0, rate=0.2, emptied=100.0, release="v2")
    assert "slower since release v2. A job now takes 5 seconds, 50 times as long as usual." in backlog.what


def test_a_backlog_compares_rates_in_one_unit(broker: Broker) -> None:
    broker.publish("q", [Message(new_id(), b"{}", {}, time.time()) for _ in range(200)], 0, TIMEOUT)
    (backlog,) = find_problems(broker, mean=5.0, rate=0.2, emptied=100.0)
    assert "about 132/min arrived, but the workers finish 12/min." in backlog.what


@pytest.mark.parametrize(("delayed", "command"), [(0, "postroom dead list q"), (3, "postroom peek q --delayed")])
def test_frequent_failures_name_the_command_that_lists_them(delayed: int, command: str) -> None:
    failures = FailureReport(90.0, [], recent=RecentAttempts(100.0, 60, 40, 40, quiet=1.0))
    figures = Figures(ready=0, in_hand=0, delayed=delayed, dead=40, consumers=1, oldest=None, paused=False)
    (problem,) = find_frequent_failures(ListedQueue("q", figures, reports=[make_report(failures=failures)]))
    assert problem.remedy == command


def test_a_shared_executor_that_grows_is_one_problem(broker: Broker) -> None:
    (problem,) = find_problems(
        broker, "mails", "pdfs", processes=[ExecutorReport(7, 200, 300_000_000, 1e6, ["pdfs"])]
    )
    assert (problem.state, problem.queue) == (CheckState.MEMORY_GROWS, "pdfs")
    assert problem.what.startswith("The jobs of pdfs probably leak memory. ")
    assert "grows by 60.0 MB a minute while it runs jobs of pdfs. It now uses 300 MB" in problem.what


def test_a_source_that_cannot_be_read_is_not_green(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(stream: str) -> Entry:
        raise BrokerError("access refused")

    monkeypatch.setattr(broker, "newest", refuse)
    (problem,) = find_problems(broker)
    assert (problem.level, problem.subject) == (Level.UNKNOWN, "metrics")
    assert "access refused" in problem.what


@pytest.mark.parametrize(
    ("changes", "is_problem"),
    [
        ({}, True),
        ({"oldest": None}, True),
        ({"oldest": 2.0}, False),
        ({"consumers": 1}, False),
        ({"paused": True}, False),
        ({"ready": 0, "oldest": None}, False),
    ],
    ids=str,
)
def test_a_queue_without_a_worker_is_a_problem_only_if_it_is_abandoned(
    broker: Broker, changes: dict[str, Any], is_problem: bool
) -> None:
    assign_queue("q")(lambda _: None)
    figures = Figures(ready=4, in_hand=0, delayed=0, dead=3, consumers=0, oldest=60.0, paused=False)
    listing = QueueListing([ListedQueue("other", msgspec.structs.replace(figures, **changes))], 0)
    states = [problem.state for problem in ProblemFinder(broker).find_in_queues(listing)]
    assert states == ([CheckState.NO_CONSUMERS] if is_problem else [])


@pytest.mark.parametrize(
    ("options", "waited", "is_problem"),
    [
        ({"dedicated": True}, None, False),
        ({"dedicated": True}, 10.0, False),
        ({"dedicated": True}, 90.0, True),
        ({"dedicated": True, "every": "1h"}, None, True),
        ({}, None, True),
    ],
    ids=str,
)
def test_only_an_idle_dedicated_queue_needs_no_consumer(
    broker: Broker, options: dict[str, Any], waited: float | None, is_problem: bool
) -> None:
    assign_queue("q", **options)(lambda _: None)
    figures = Figures(ready=int(bool(waited)), in_hand=0, delayed=0, dead=0, consumers=0, oldest=waited, paused=False)
    problems = ProblemFinder(broker).find_in_queues(QueueListing([ListedQueue("q", figures, asked=True)], 0))
    assert [problem.state for problem in problems] == ([CheckState.NO_CONSUMERS] if is_problem else [])
