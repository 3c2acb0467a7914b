"""The dashboard and ``position`` on RabbitMQ, in greenlets."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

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
