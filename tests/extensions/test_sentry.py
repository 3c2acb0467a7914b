"""An event that is given up is reported to Sentry's SDK, if the application has started it."""

import pytest

from tests.core.consumer.stage import Stage

QUEUES = ("plain", "threads", "tasks", "batch")


@pytest.mark.medium
def test_the_last_attempt_is_reported_once(stage: Stage) -> None:
    """For every shape of worker. Not the attempts before it, and nothing that succeeds or is dropped."""
    bad, buried, unreadable = {}, {}, {}
    for queue in QUEUES:
        payloads = {"n": 1}, {"do": "fail"}, {"do": "bury"}, {"do": "drop"}, {"do": "snooze"}, b"["
        _, bad[queue], buried[queue], _, _, unreadable[queue] = stage.publish(queue, *payloads)
    flags = [flag for queue in QUEUES for flag in ("--queue", queue)]
    consumer = stage.consumer(*flags, app="tests.apps.reported")
    stage.until(lambda: all(len(stage.dead(queue)) == 3 and stage.empty(queue) for queue in QUEUES))
    assert stage.stop(consumer) == 0
    reports = {report["tags"]["event"]: report for report in stage.effects("reported")}
    assert len(stage.effects("reported")) == len(reports) == 3 * len(QUEUES)
    assert all(report["name"] == report["tags"]["queue"] for report in reports.values())
    for queue in QUEUES:
        report = reports[bad[queue]]
        assert report["tags"] == {"queue": queue, "event": bad[queue], "attempt": "3"}
        assert (report["error"], report["functions"][-1]) == ("ValueError", "fails")
        assert (reports[buried[queue]]["error"], reports[buried[queue]]["tags"]["attempt"]) == ("Bury", "1")
        assert reports[unreadable[queue]]["error"] == "Undecodable"


@pytest.mark.slow
def test_an_event_that_killed_its_process_is_reported(stage: Stage) -> None:
    """By another process, once. Nothing is reported for the attempts before."""
    (event,) = stage.publish("plain", {"do": "kill"})
    consumer = stage.consumer("--queue", "plain", app="tests.apps.reported")
    stage.until(lambda: len(stage.dead("plain")) == 1)
    assert stage.stop(consumer) == 0
    (report,) = stage.effects("reported")
    assert report["tags"] == {"queue": "plain", "event": event, "attempt": "2"}
    assert report["message"].startswith("plain: it killed 2 executors; the last was killed by signal SIGKILL")
    assert report["name"] == "plain"
