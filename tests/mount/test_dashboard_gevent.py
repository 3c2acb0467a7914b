"""The dashboard and ``position``, in greenlets."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from testbed.waiting import TIMEOUT
from tests.core.consumer.stage import Stage
from tests.mount.conftest import Site


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_requests_that_read_rabbitmq_overlap_and_others_publish(tmp_path: Path, rabbit_vhost: str) -> None:
    stage = Stage(tmp_path, rabbit_vhost)
    try:
        stage.publish("mounted_notes", {"text": "a note"})
        site = Site(stage, "gevent", flask_app="tests.mount.sites:with_flask_that_publishes()")

        def status(address: str) -> int:
            with site.client("root") as root:
                return root.get(address).status_code

        addresses = ["/", "/queues/", "/queues/queue/mounted_notes/waiting/", "/publish"] * 6
        with ThreadPoolExecutor(12) as browsers:
            assert set(browsers.map(status, addresses)) == {200}, stage.log()
        with site.client("root") as root:
            stage.until(lambda: "a note" in root.get("/queues/queue/mounted_notes/waiting/").text)
        assert stage.stop(site.process) == 0
        assert "Traceback" not in stage.log()
    finally:
        stage.end()


EXIT_WHILE_CONNECTING = """
from gevent import monkey

monkey.patch_all()

import sys
import time

from postroom.brokers.connect import connect
from postroom.operate.health.metrics import MetricsReader

asked_streams = []


def never_answer(stream):
    asked_streams.append(stream)
    time.sleep(3600)


broker = connect(sys.argv[1])
broker.newest = never_answer
MetricsReader(broker)
while not asked_streams:
    time.sleep(0.01)
"""


@pytest.mark.medium
def test_a_process_exits_quietly_while_its_charts_wait_for_the_broker(tmp_path):
    command = [sys.executable, "-c", EXIT_WHILE_CONNECTING, f"sqlite:///{tmp_path}/postroom.db"]
    process = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT)
    assert (process.returncode, process.stderr) == (0, "")
