"""A consumer that receives nothing although events are waiting recovers, or exits so that it is restarted."""

import asyncio
import contextlib
import os
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from testbed.rabbit import RabbitNode, free_ports
from testbed.simulator.broker import SimulatedSession
from testbed.swallow import Swallower
from testbed.waiting import TIMEOUT
from tests.core.consumer.reporting.health_client import status
from tests.core.consumer.simulated import SimulatedStage
from tests.core.consumer.stage import Stage

ANEW = "delivered none to this worker for a minute. The worker is subscribing again"
ENDS = "This worker ends with status 1"
LOOK = 0.1  # instead of 10 s: so a minute takes 0.6 s


def hurried(stage: Stage, *words: str, url: str | None = None, notify: str = "") -> subprocess.Popen[bytes]:
    """A consumer of ``plain`` that looks often."""
    environment = {"POSTROOM_BROKER": url or stage.url, "NOTIFY_SOCKET": notify, "WATCHDOG_USEC": "60000"}
    arguments = (*words, "process_queue", "--app", "tests.apps.shapes", "--queue", "plain")
    return stage.start("-m", "tests.core.consumer.deaf", str(LOOK), *arguments, **environment)


@pytest.mark.medium
def test_a_consumer_whose_session_is_broken_ends(stage: Stage) -> None:
    stage.publish("plain", {"n": 1})
    consumer = hurried(stage, "thread")
    assert consumer.wait(TIMEOUT) == 1
    assert "broken by a test" in stage.log(consumer)
    stage.ignore_log(consumer)


@pytest.fixture
def rabbit_stage(tmp_path: Path, rabbit_vhost: str) -> Iterator[Stage]:
    stage = Stage(tmp_path, rabbit_vhost)
    stage.broker.declare("plain")
    stage.broker.purge("plain")
    yield stage
    stage.end()


@pytest.fixture
def swallower(rabbit_node: RabbitNode) -> Iterator[Swallower]:
    proxy = Swallower(rabbit_node.port)
    yield proxy
    proxy.close()


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_a_stalled_subscription_is_renewed(rabbit_stage: Stage, swallower: Swallower) -> None:
    consumer = hurried(rabbit_stage, url=swallower.through(rabbit_stage.url))
    rabbit_stage.until(lambda: rabbit_stage.broker.figures("plain").consumers == 1)
    swallower.swallowing = swallower.until_resubscribed = True
    rabbit_stage.publish("plain", *({"n": n} for n in range(5)))
    rabbit_stage.until(lambda: set(rabbit_stage.ns()) == set(range(5)))
    assert ANEW in rabbit_stage.log(consumer)
    assert rabbit_stage.stop(consumer) == 0
    assert rabbit_stage.broker.figures("plain").ready == 0


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_a_stalled_subscription_fails_the_health_endpoint_and_the_checks(
    rabbit_stage: Stage, swallower: Swallower
) -> None:
    (port,) = free_ports(1)
    words = ("process_queue", "--app", "tests.apps.shapes", "--queue", "plain", "--health", str(port))
    url = swallower.through(rabbit_stage.url)
    consumer = rabbit_stage.start("-m", "tests.core.consumer.deaf", "0.5", *words, POSTROOM_BROKER=url)
    rabbit_stage.until(lambda: status(port) == 200)
    assert status(port, "/") == 404
    rabbit_stage.until(lambda: rabbit_stage.broker.figures("plain").consumers == 1)
    (report,) = rabbit_stage.broker.reports({"plain": 1}, TIMEOUT)
    assert (report.problem, report.done) == ("", 0)
    swallower.swallowing = True
    rabbit_stage.publish("plain", {"n": 1}, {"n": 2})
    rabbit_stage.until(lambda: ANEW in rabbit_stage.log(consumer) and status(port) == 503)
    swallower.swallowing = False


def test_idle_connections_keep_no_probe_out(stage: Stage) -> None:
    (port,) = free_ports(1)
    consumer = stage.consumer("--queue", "plain", "--health", str(port))
    stage.until(lambda: status(port) == 200)
    with contextlib.ExitStack() as idle:
        for _ in range(40):
            idle.enter_context(socket.create_connection(("127.0.0.1", port), timeout=TIMEOUT))
        assert [status(port) for _ in range(5)] == [200] * 5
    assert stage.stop(consumer) == 0


def test_a_consumer_exits_if_a_new_subscription_stalls_too(
    simulated: SimulatedStage, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def owed(session: SimulatedSession, queue: str) -> int:
        return simulated.broker.figures(queue).ready

    monkeypatch.setattr(SimulatedSession, "wake", lambda session: None)  # so it never delivers
    monkeypatch.setattr(SimulatedSession, "owed", owed)
    simulated.publish("plain", *({"n": n} for n in range(5)))
    consumer = simulated.consumer("--queue", "plain")
    time.sleep(59)
    assert ANEW not in simulated.log()
    time.sleep(2)
    assert ANEW in simulated.log()
    time.sleep(58)
    assert consumer.poll() is None
    assert consumer.wait(2) == 1
    assert ENDS in simulated.log()
    assert simulated.broker.figures("plain").ready == 5


def test_a_consumer_stays_healthy_while_the_broker_hangs(
    simulated: SimulatedStage, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests: list[str] = []
    answers: list[bool] = []

    async def owed(session: SimulatedSession, queue: str) -> int:
        requests.append(queue)
        await asyncio.sleep(200)
        return 0

    async def probe(systemd: object, is_healthy: Callable[[], bool]) -> None:
        while True:
            answers.append(is_healthy())
            await asyncio.sleep(1)

    monkeypatch.setattr(SimulatedSession, "owed", owed)
    # /healthz has the same check.
    monkeypatch.setattr("postroom.core.consumer.reporting.systemd.SystemdNotifier.beat", probe)
    consumer = simulated.consumer("--queue", "plain")
    time.sleep(190)
    assert len(requests) == 1
    time.sleep(60)
    assert len(requests) == 2
    assert set(answers) == {True}
    assert simulated.stop(consumer) == 0


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_systemd_gets_no_heartbeat_while_a_subscription_is_stalled(rabbit_stage: Stage, swallower: Swallower) -> None:
    name = f"postroom-test-{os.getpid()}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0{name}")
        systemd.settimeout(TIMEOUT)
        swallower.swallowing = True
        rabbit_stage.publish("plain", *({"n": n} for n in range(5)))
        consumer = hurried(rabbit_stage, url=swallower.through(rabbit_stage.url), notify=f"@{name}")
        heard = [(b"", 0.0)]
        while heard[-1][0] != b"STOPPING=1":
            heard.append((systemd.recv(100), time.monotonic()))
            assert len(heard) < 500, rabbit_stage.log(consumer)
    assert consumer.wait(TIMEOUT) == 1
    assert ENDS in rabbit_stage.log(consumer)
    assert heard[1][0] == b"READY=1"
    alive = [at for state, at in heard if state == b"WATCHDOG=1"]
    assert len(alive) > 5
    assert heard[-1][1] - alive[-1] > LOOK * 3
    rabbit_stage.until(lambda: rabbit_stage.broker.figures("plain").ready == 5)


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_a_busy_or_paused_queue_does_not_count_as_stalled(rabbit_stage: Stage) -> None:
    """Two long jobs at two consumers, and others that wait behind them; then a pause."""
    consumers = [hurried(rabbit_stage), hurried(rabbit_stage)]
    rabbit_stage.publish("plain", *({"do": "gate", "n": n} for n in range(6)))
    rabbit_stage.until(lambda: len(rabbit_stage.ns("begin")) == 2)
    rabbit_stage.publish("plain", {"n": "the last"})
    time.sleep(LOOK * 15)  # that nothing happens cannot be awaited
    rabbit_stage.broker.pause("plain")
    try:
        rabbit_stage.until(lambda: rabbit_stage.log().count("plain is paused") == 2)
        rabbit_stage.open_gate()
        rabbit_stage.until(lambda: len(rabbit_stage.ns()) == 2)
        time.sleep(LOOK * 15)
        assert rabbit_stage.broker.figures("plain").ready == 5
    finally:
        rabbit_stage.broker.resume("plain")
    rabbit_stage.until(lambda: len(rabbit_stage.ns()) == 7)
    assert ANEW not in rabbit_stage.log()
    assert [rabbit_stage.stop(consumer) for consumer in consumers] == [0, 0]


def test_an_idle_queue_is_asked_about_less_often_and_is_still_watched(
    simulated: SimulatedStage, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests: list[str] = []

    async def owed(session: SimulatedSession, queue: str) -> int:
        requests.append(queue)
        return simulated.broker.figures(queue).ready

    monkeypatch.setattr(SimulatedSession, "wake", lambda session: None)  # so it never delivers
    monkeypatch.setattr(SimulatedSession, "owed", owed)
    consumer = simulated.consumer("--queue", "plain")
    time.sleep(105)
    assert len(requests) == 4
    simulated.publish("plain", {"n": 1})
    time.sleep(80)
    assert ANEW in simulated.log()
    assert consumer.wait(60) == 1
