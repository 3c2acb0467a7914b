"""What a failed attempt leaves behind: a record in the application's log, and no objects."""

import json

import pytest

APP = "tests.apps.failing_jobs"


def drain(stage, *flags):
    worker = stage.fork("-m", "postroom", "worker", "--app", APP, "--until-empty", *flags)
    assert worker.wait(60) == 0, stage.log()


@pytest.mark.medium
@pytest.mark.parametrize("queue", ["plain", "async", "flow"])
def test_the_objects_of_a_failed_attempt_are_freed(stage, queue):
    stage.publish(queue, *[{}] * 5)
    drain(stage, queue)
    assert stage.ns("begin") == [0] * 5


@pytest.mark.medium
@pytest.mark.parametrize(("queue", "cause"), [("plain", "the storage is down"), ("dies", "exited with status 3")])
def test_a_failure_reaches_the_applications_log_and_shows_once_on_the_terminal(stage, queue, cause):
    (event,) = stage.publish(queue, {})
    drain(stage, queue, "--json")
    application_log = (stage.folder / "application.log").read_text()
    assert application_log.count(f"{event} is a dead letter") == 1
    assert cause in application_log
    messages = [json.loads(line)["message"] for line in stage.log().splitlines()]
    assert sum("is a dead letter" in message for message in messages) == 1
