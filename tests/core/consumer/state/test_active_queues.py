"""Jobs that are declared and never enqueued cost a worker nothing."""

import sys
import time

import pytest

from postroom.brokers.questions import ReportQuestion
from tests.executed_lines import ExecutedLines


def start(stage, jobs):
    flags = [word for number in range(jobs) for word in ("--queue", f"job{number}")]
    worker = stage.fork("-m", "postroom", "worker", "--app", "tests.apps.large", *flags)
    time.sleep(5)
    return worker


def cost(stage, jobs, act, part="core/consumer"):
    worker = start(stage, jobs)
    lines, previous = ExecutedLines(part), sys.gettrace()
    sys.settrace(lines)
    try:
        act()
    finally:
        sys.settrace(previous)
    assert stage.stop(worker) == 0
    return lines.count


@pytest.mark.medium
def test_idling_and_running_jobs_cost_the_same_with_ten_times_the_queues(simulated):
    def work_and_idle():
        for _ in range(5):
            simulated.publish("job7", {})
            time.sleep(1)
        assert simulated.broker.figures("job7").ready == 0
        time.sleep(65)

    assert 0 < cost(simulated, 300, work_and_idle) <= 1.5 * cost(simulated, 30, work_and_idle)


def test_the_watchdog_costs_the_same_with_ten_times_the_queues(simulated):
    few, many = (
        cost(simulated, jobs, lambda: time.sleep(125), "core/consumer/reporting/watchdog") for jobs in (30, 300)
    )
    assert 0 < many <= 1.5 * few


@pytest.mark.medium
def test_one_report_stands_for_the_queues_that_have_done_nothing(simulated):
    start(simulated, 100)
    simulated.publish("job7", {})
    time.sleep(3)
    queues = [f"job{number}" for number in range(100)]
    answers = []
    simulated.broker.ask(
        ReportQuestion(queues, accepts_merged=True), 1, lambda _, answer: bool(answers.append(answer))
    )
    simulated.broker.ask(
        ReportQuestion(queues), 1, lambda _, answer: bool(answers.append(answer))
    )  # as release 0.5 asks
    assert list(map(len, answers)) == [2, 100]
    reports = simulated.broker.reports(dict.fromkeys(queues, 1), 1)
    assert {report.queue: report.done for report in reports} == dict.fromkeys(queues, 0) | {"job7": 1}
    assert all(report.emptied <= 1 for report in reports)
