"""Publishing from greenlets, under gunicorn's gevent worker."""

import json
import os
import subprocess
import sys
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from postroom.base.wire.reply import Reply
from postroom.brokers.base import Broker
from postroom.brokers.connect import connect
from testbed.rabbit import free_ports
from testbed.waiting import TIMEOUT, eventually
from tests.brokers.conformance.consumer import Consumer
from tests.brokers.conformance.site import ids
from tests.core.publish.conftest import PausableBroker

Get = Callable[[str], object]


@pytest.fixture
def broker(pausable_broker: PausableBroker) -> Iterator[Broker]:
    broker = connect(pausable_broker.url)
    broker.declare("greenlets")
    broker.purge("greenlets")
    yield broker
    broker.close()


@pytest.fixture(params=[[], ["--preload"]], ids=["patched first", "patched last"])
def get(
    pausable_broker: PausableBroker, broker: Broker, request: pytest.FixtureRequest, tmp_path: Path
) -> Iterator[Get]:
    """Asks the site."""
    (port,) = free_ports(1)
    command = [sys.executable, "-m", "gunicorn", "-k", "gevent", "-b", f"127.0.0.1:{port}", *request.param]
    with (tmp_path / "log").open("wb") as log:
        server = subprocess.Popen(
            [*command, "tests.core.publish.greenlets"],
            env={**os.environ, "POSTROOM_BROKER": pausable_broker.url},
            stdout=log,
            stderr=log,
        )

    def get(path: str) -> object:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=TIMEOUT) as answer:
            return json.load(answer)

    def answers() -> bool:
        try:
            get("/")
        except OSError:
            assert server.poll() is None, (tmp_path / "log").read_text()
            return False
        return True

    try:
        eventually(answers, lambda: (tmp_path / "log").read_text())
        yield get
    finally:
        server.terminate()
        server.wait(TIMEOUT)


@pytest.mark.slow
def test_many_greenlets_publish_and_ask(pausable_broker: PausableBroker, broker: Broker, get: Get) -> None:
    with ThreadPoolExecutor(30) as browsers:
        published = list(browsers.map(get, [f"/publish?{number}" for number in range(300)]))
        assert sorted(map(str, published)) == sorted(ids(broker.peek("greenlets", 1000)))
        broker.purge("greenlets")
        pausable_broker.pause()
        waiting = [browsers.submit(get, "/publish") for _ in range(5)]
        eventually(lambda: get("/") == 5, "greenlets run while others publish")
        pausable_broker.resume()
        assert sorted(str(each.result()) for each in waiting) == sorted(ids(broker.peek("greenlets", 10)))
        broker.purge("greenlets")
        asked = [browsers.submit(get, f"/ask?{number}") for number in range(20)]
        consumer = Consumer(broker)
        for delivery in consumer.take("greenlets", 20):  # no reply before all have asked
            consumer.reply(delivery, Reply({}, delivery.message.body))
            consumer.ack([delivery])
        assert [each.result() for each in asked] == [{"number": number} for number in range(20)]
        consumer.close()
