"""What one event sets in its context does not reach the next."""

import pytest

from tests.core.consumer.stage import Stage


@pytest.mark.medium
@pytest.mark.parametrize("flags", [(), ("--in-process",)], ids=["executor", "in-process"])
def test_each_event_begins_with_the_context_of_its_worker(stage: Stage, flags: tuple[str, ...]) -> None:
    queues = ("single", "threads", "tasks", "batches")
    for queue in queues:
        stage.publish(queue, "ada", "bob", "eve", "dan", "joe")
    stage.consumer("--all", *flags, app="tests.apps.contexts")
    stage.until(lambda: all(stage.empty(queue) for queue in queues))
    contexts = {(each["queue"], each["user"], each["started"]) for each in stage.effects("found")}
    assert contexts == {(queue, "nobody", queue == "single") for queue in queues}


@pytest.mark.slow
def test_on_buried_functions_start_with_a_clean_context(stage: Stage) -> None:
    stage.publish("single", "bad", "bad")
    stage.consumer("--queue", "single", app="tests.apps.contexts")
    stage.until(lambda: len(stage.dead("single")) == 2)
    assert [each["user"] for each in stage.effects("found")] == ["nobody"] * 6
