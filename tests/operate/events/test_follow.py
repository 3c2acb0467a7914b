"""What is known about a job while it waits, runs and ends, on every broker, and what it costs to watch it."""

import json
from unittest.mock import Mock

import pytest

from postroom.cli.main import main
from postroom.operate.events.follow import StoryFollower
from testbed.waiting import TIMEOUT

pytestmark = pytest.mark.slow

APP = "tests.apps.warehouse"


def count_costly_calls(broker, follower):
    """Counts how often ten updates read or count a queue, or ask the workers."""
    names = ["ask", "reports", "browse", "read_small_queues", "peek", "peek_delayed", "sweep_dead"]
    names += ["figures", "all_figures"] if broker.shows_events else ["find"]
    spies = {name: Mock(wraps=getattr(broker, name)) for name in names}
    with pytest.MonkeyPatch.context() as patch:
        for name, spy in spies.items():
            patch.setattr(broker, name, spy)
        for _ in range(10):
            follower.update()
    return {name: spy.call_count for name, spy in spies.items() if spy.called}


def test_a_job_is_followed_to_its_end_with_one_question_per_update(stage, capsys):
    (job_id,) = stage.publish("rebuild", {"table": "orders\x1b[2J"})
    follower = StoryFollower(stage.broker, "rebuild", job_id, TIMEOUT)
    assert follower.read().now.state == "ready"
    assert count_costly_calls(stage.broker, follower) == {"ask": 10}

    stage.consumer(app=APP)
    stage.until(lambda: (story := follower.update()).running_log and story.held.progress)
    follower.update()
    assert count_costly_calls(stage.broker, follower) == {"ask": 10}

    assert main(["job", "rebuild", job_id]) == 0
    text = capsys.readouterr().out
    assert '  rebuild(table="orders' in text
    assert "37 of 120: copying orders" in text
    assert "WARNING line 0 of orders" in text
    assert "\x1b" not in text
    assert main(["job", "rebuild", job_id, "--json"]) == 0
    fields = json.loads(capsys.readouterr().out)
    assert (fields["state"], len(fields["log"])) == ("running", 1)

    stage.open_gate("more")
    stage.open_gate("end")
    stage.until(lambda: follower.update().now.state == "finished")  # It is never unknown on its way to the history.
    assert follower.update().outcome == "succeeded"


@pytest.mark.parametrize("stage", ["sqlite"], indirect=True)
def test_a_log_that_exceeds_a_datagram_keeps_its_latest_lines(stage):
    (job_id,) = stage.publish("rebuild", {"table": "\x01" * 1000, "lines": 15})
    stage.consumer(app=APP)
    follower = StoryFollower(stage.broker, "rebuild", job_id, TIMEOUT)
    stage.until(lambda: any(line.text.startswith("line 14 ") for line in follower.update().running_log))


@pytest.mark.parametrize("stage", ["sqlite", "postgresql"], indirect=True)
def test_the_command_shows_the_output_that_counts(stage, capsys):
    (job_id,) = stage.publish("describe", {"text": "a box\x1b"})
    stage.consumer(app=APP)
    follower = StoryFollower(stage.broker, "describe", job_id, TIMEOUT)
    stage.until(lambda: "a box" in follower.update().output.text)
    assert main(["job", job_id]) == 0
    assert "\noutput\n  a box\\x1b\n" in capsys.readouterr().out
