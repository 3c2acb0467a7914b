"""``postroom metrics`` and ``postroom running``, with a consumer at work."""

import json
import os
import re
import shutil
import subprocess
import time
import urllib.parse
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import IO

import pytest

from postroom.base.policy.checks import CheckState, Level
from postroom.base.problem import Problem
from postroom.base.wire.message import Message
from postroom.operate.health import prometheus
from testbed.rabbit import free_ports
from testbed.waiting import TIMEOUT
from tests import forked
from tests.core.consumer.stage import ROOT, Stage
from tests.frozen import freeze


@pytest.fixture
def stage(tmp_path: Path) -> Iterator[Stage]:
    own_stage = Stage(tmp_path, f"sqlite:///{tmp_path}/postroom.db")
    yield own_stage
    own_stage.end()


def command(stage: Stage, *words: str, err: str = "", status: int = 0) -> str:
    environment = {**os.environ, "POSTROOM_BROKER": stage.url, "POSTROOM_APP": "tests.apps.shapes"}
    done = forked.run(["-m", "postroom", *words], ROOT, environment)
    assert (done.returncode, done.stderr) == (status, err)
    return done.stdout


def accepted(text: str) -> None:
    """By Prometheus's own tool, if it is installed."""
    if tool := shutil.which("promtool"):
        done = subprocess.run([tool, "check", "metrics"], input=text, capture_output=True, text=True, check=False)
        assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


@pytest.mark.slow
def test_running_warns_of_a_consumer_that_does_not_answer(stage: Stage) -> None:
    stage.broker.declare("plain")
    assert command(stage, "running", "plain") == "no worker runs: postroom worker starts one\n"
    consumer = stage.consumer("--queue", "plain")
    stage.until(lambda: stage.broker.figures("plain").consumers == 1)
    freeze(consumer.pid, stage.url)
    says = "not every worker of plain has answered within 2 s: try again, or see postroom check worker\n"
    assert command(stage, "running", "plain", err=says) == ""


@pytest.mark.slow
def test_a_long_job_shows_its_stack_and_can_be_stopped(stage: Stage) -> None:
    (event,) = stage.publish("unhurried", {"do": "gate"})
    stage.consumer("--queue", "unhurried")
    stage.until(lambda: " is here:" in command(stage, "running", "unhurried"))
    shown = command(stage, "running", "unhurried")
    assert f"The job {event} is here:\n  File " in shown
    assert "in gate" in shown
    assert command(stage, "stop", "unhurried", event) == f"{event} is being stopped, and will be a dead letter\n"
    stage.until(lambda: stage.dead("unhurried"))
    why = f"no worker can stop {event} of unhurried: it has ended, waits in the queue, or runs in a batch\n"
    assert command(stage, "stop", "unhurried", event, err=why, status=1) == ""


@pytest.mark.slow
def test_metrics_are_served_and_running_jobs_listed(stage: Stage) -> None:
    stage.publish("plain", {"n": 1}, {"n": 2})
    stage.publish("other", {"do": "bury"})
    first = stage.consumer("--queue", "plain", "--queue", "other")
    stage.until(lambda: len(stage.ns()) == 2 and stage.dead("other"))
    assert stage.stop(first) == 0
    (waits,) = stage.publish("plain", {"n": 3, "do": "report"})
    consumer = stage.consumer("--queue", "plain")
    stage.until(lambda: 3 in stage.ns("begin"))

    stage.until(lambda: "page 3" in command(stage, "running", "plain"))
    line = rf"plain +{waits} .* \(pid {consumer.pid}\) .* 3 of 10: page 3\n"
    assert re.search(line, command(stage, "running", "plain"))
    text = command(stage, "metrics")
    accepted(text)
    for line in (
        "postroom_broker_up 1",
        'postroom_in_hand_events{queue="plain"} 1',
        'postroom_executors{queue="plain"} 1',
        'postroom_dead_letters{queue="other"} 1',
        'postroom_attempts_total{queue="plain",outcome="consumed"} 2',
        'postroom_attempts_total{queue="other",outcome="buried"} 1',
        'postroom_consume_seconds_bucket{queue="plain",le="+Inf"} 2',
        'postroom_problem{queue="several queues",state="no-consumers",severity="critical"} 1',
        'postroom_problem{queue="other",state="dead-letters",severity="warning"} 1',
    ):
        assert f"{line}\n" in text

    (port,) = free_ports(1)
    server = stage.fork("-m", "postroom", "metrics", "--app", "tests.apps.shapes", "--serve", str(port))
    stage.until(lambda: "serving" in stage.log(server))
    (url,) = re.findall(r"http:\S+", stage.log(server))
    with urllib.request.urlopen(url, timeout=TIMEOUT) as answer:
        assert answer.headers["Content-Type"] == prometheus.PROMETHEUS_CONTENT_TYPE
        assert 'postroom_in_hand_events{queue="plain"} 1\n' in answer.read().decode()
    assert stage.stop(server) == 0
    stage.open_gate()


def test_the_name_of_a_queue_cannot_break_the_format() -> None:
    text = prometheus.format_problems([Problem(Level.WARNING, CheckState.PAUSED, 'a"b\\c\nd', "")] * 2)
    assert text.endswith('{queue="a\\"b\\\\c\\nd",state="paused",severity="warning"} 1\n')
    accepted(text)


@pytest.mark.usefixtures("prometheus_installed")
def test_prometheus_has_the_numbers_of_queues(stage: Stage) -> None:
    """Of all consumers, by one target."""
    consumers = [stage.consumer("--queue", "plain", "--queue", "other") for _ in range(2)]
    stage.publish("plain", *({"n": n, "do": "gate"} for n in range(5)))
    stage.publish("other", {"do": "bury"})
    stage.broker.publish("plain", [Message("later", b"{}", {}, time.time())], 3600, TIMEOUT)
    stage.until(lambda: len(stage.ns("begin")) == 3 and stage.dead("other"))
    served, port = free_ports(2)
    stage.fork("-m", "postroom", "metrics", "--app", "tests.apps.shapes", "--serve", str(served))
    job = {"job_name": "postroom", "scrape_interval": "1s", "static_configs": [{"targets": [f"127.0.0.1:{served}"]}]}
    config = stage.folder / "prometheus.yml"
    config.write_text(json.dumps({"scrape_configs": [job]}))
    flags = (
        f"--config.file={config}",
        f"--storage.tsdb.path={stage.folder}/data",
        f"--web.listen-address=127.0.0.1:{port}",
    )
    with (stage.folder / "prometheus.log").open("w") as log, running_prometheus(flags, log):
        names = {
            "ready": "ready_events",
            "in_hand": "in_hand_events",
            "dead": "dead_letters",
            "consumers": "consumers",
        }

        def agree() -> bool:
            listed = json.loads(command(stage, "queues", "--json", "plain", "other"))["queues"]
            wanted = {(name, its["queue"]): its[field] for its in listed for field, name in names.items()}
            return wanted == {key: scraped(port, *key) for key in wanted}

        stage.until(agree)
        assert scraped(port, "in_hand_events", "plain") == 2
        assert scraped(port, "dead_letters", "other") == 1
    stage.open_gate()
    assert [stage.stop(consumer) for consumer in consumers] == [0, 0]


@contextmanager
def running_prometheus(flags: Sequence[str], log: IO[str]) -> Iterator[None]:
    """A Prometheus that runs meanwhile."""
    process = subprocess.Popen(["prometheus", *flags], stdout=log, stderr=log)
    try:
        yield
    finally:
        process.terminate()
        process.wait(TIMEOUT)


def scraped(port: int, name: str, queue: str) -> float | None:
    """The latest value that Prometheus has, or None."""
    query = urllib.parse.urlencode({"query": f'postroom_{name}{{queue="{queue}"}}'})
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/api/v1/query?{query}", timeout=TIMEOUT) as answer:
            result = json.load(answer)["data"]["result"]
    except OSError:  # it is starting
        return None
    return float(result[0]["value"][1]) if result else None
