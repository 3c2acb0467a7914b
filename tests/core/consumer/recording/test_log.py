"""What a consumer logs of the events."""

import json
import os
import re
from typing import Any

import pytest

from tests.core.consumer.stage import Stage


def lines(stage: Stage) -> list[dict[str, Any]]:
    whole = re.findall(r"^{.*\n", stage.log(), re.MULTILINE)  # the last may still be written
    return [json.loads(line) for line in whole]


@pytest.mark.slow
def test_each_success_and_each_failure_is_logged(stage: Stage) -> None:
    """With the event's id, the attempt and the next try; and never with the payload."""
    good, bad = stage.publish("plain", {"n": 1, "secret": "hushhush"}, {"do": "fail", "n": 2, "secret": "hushhush"})
    stage.consumer("--queue", "plain", "--json", "--verbose")
    stage.until(lambda: any(line.get("attempt") == 2 for line in lines(stage)))
    (done,) = [line for line in lines(stage) if line.get("event") == good]
    assert (done["level"], done["queue"]) == ("debug", "plain")
    assert done["message"].startswith(f"plain {good} succeeded")
    failed = next(line for line in lines(stage) if line.get("event") == bad)
    assert (failed["level"], failed["queue"], failed["attempt"]) == ("warning", "plain", 1)
    assert failed["next_try"] >= 0
    assert "hushhush" not in stage.log()


@pytest.mark.medium
def test_successes_are_not_logged_by_default(stage: Stage) -> None:
    good = stage.publish("plain", {"n": 1})[0]
    stage.consumer("--queue", "plain")
    stage.until(lambda: stage.ns() == [1])
    assert good not in stage.log()


@pytest.mark.slow
def test_each_event_has_its_duration(stage: Stage) -> None:
    """Also where the next one takes long, so that the executor reports them later; and with --in-process."""
    for place in ((), ("--in-process",)):
        *quick, slow = stage.publish("plain", *[{"n": n} for n in range(20)], {"do": "wait", "seconds": 1.2})
        consumer = stage.consumer("--queue", "plain", "--each", *place)
        stage.until(lambda: f"plain {slow} succeeded" in stage.log(consumer))  # noqa: B023
        log_lines = re.findall(r"^plain (\S+) succeeded in [0-9.]+ ms$", stage.log(consumer), re.MULTILINE)
        assert log_lines == quick
        assert re.search(rf"^plain {slow} succeeded in 1\.\d s$", stage.log(consumer), re.MULTILINE)
        assert stage.stop(consumer) == 0


@pytest.mark.slow
def test_an_event_is_done_also_if_nobody_reads_its_line(stage: Stage) -> None:
    """The terminal was closed, for example."""
    for n, place in enumerate(((), ("--in-process",))):
        reader, writer = os.pipe()
        consumer = stage.consumer("--queue", "plain", "--each", *place, terminal=writer)
        os.close(writer)
        os.close(reader)
        for more in (10 * n, 10 * n + 1):
            stage.publish("plain", {"n": more})
            stage.until(lambda: more in stage.ns() and stage.empty("plain"))  # noqa: B023
        assert consumer.poll() is None
        stage.stop(consumer)
    assert stage.ns() == [0, 1, 10, 11]


@pytest.mark.slow
def test_a_repeated_traceback_is_logged_only_at_the_first_failure(stage: Stage) -> None:
    """The text of the exception may differ. Another error has a traceback of its own."""
    alike = stage.publish("plain", *({"do": "fail", "text": f"no {n}"} for n in range(20)))
    stage.publish("plain", {"do": "delegating"})
    stage.consumer("--queue", "plain", "--json")
    stage.until(lambda: len(stage.dead("plain")) == 21)
    stage.until(lambda: sum("is a dead letter" in line["message"] for line in lines(stage)) == 21)
    first, other = [line for line in lines(stage) if "exception" in line]
    assert (first["event"], first["attempt"], other["attempt"]) == (alike[0], 1, 1)
    assert first["exception"].startswith("Traceback (most recent call last):")
    assert first["exception"].endswith("ValueError: no 0")
    assert "in delegating" in other["exception"]


@pytest.mark.slow
def test_the_traceback_is_logged_for_an_event_without_retries(stage: Stage) -> None:
    stage.publish("single", "bad", "bad")
    stage.consumer("--queue", "single", app="tests.apps.contexts")
    stage.until(lambda: len(stage.dead("single")) == 2)
    assert stage.log().count("in look\n        raise ValueError(name)\n    ValueError: bad") == 1
