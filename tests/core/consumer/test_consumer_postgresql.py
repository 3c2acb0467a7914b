"""What a consumer does with its running and finished events when PostgreSQL restarts, fails over or is cut off."""

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest

from postroom.base.wire import headers as h
from testbed.postgres import Postgres, Replica
from testbed.proxy import Proxy
from tests.brokers.conformance.site import new_queue
from tests.core.consumer.stage import Stage, alive

pytestmark = pytest.mark.postgres

APP = "tests.apps.ordered"
QUEUE = "ordered_threads"


@pytest.fixture
def stage(postgres_server: Postgres, tmp_path: Path) -> Iterator[Stage]:
    postgres_server.create(name := new_queue())
    stage = Stage(tmp_path, postgres_server.address(name))
    yield stage
    stage.end()
    postgres_server.drop(name)


@pytest.mark.slow
def test_after_a_failover_no_earlier_run_counts(postgres_installed: None, tmp_path: Path) -> None:
    """The replica may lack what the workers have written. One event was acknowledged on the old server, one finishes
    while no server is there, and one is still running when the consumer has reconnected."""
    with Postgres() as primary, Replica(primary) as replica:
        primary.create("shop")
        stage = Stage(tmp_path, f"postgresql://postroom@127.0.0.1:{primary.port},127.0.0.1:{replica.port}/shop")
        names = ["acknowledged", "finished", "running"]
        stage.publish("threads", *({"n": name, "do": "gate", "gate": name} for name in names))
        stage.consumer("--queue", "threads")
        stage.until(lambda: len(stage.ns("begin")) == 3)
        primary.execute("CREATE TABLE flushed ()")
        replica.catch_up()
        replica.cut_off()
        stage.open_gate("acknowledged")
        stage.until(lambda: stage.broker.figures("threads").in_hand == 2)
        primary.kill()
        stage.until(lambda: "the broker is gone" in stage.log())
        stage.open_gate("finished")
        stage.until(lambda: "finished" in stage.ns())
        replica.promote()
        stage.until(lambda: len(stage.ns()) == 4)
        assert stage.ns("begin").count("running") == 1  # its runs do not overlap
        stage.open_gate("running")
        stage.until(lambda: stage.empty("threads"))
        assert sorted(stage.ns()) == sorted(names * 2)
        assert "failed over" in stage.log()
        stage.end()


@pytest.mark.medium
def test_a_consumer_in_process_repeats_an_event_once_after_a_crash(stage: Stage, postgres_server: Postgres) -> None:
    stage.publish("plain", {"n": 1, "do": "gate"})
    stage.consumer("--queue", "plain", "--in-process")
    stage.until(lambda: stage.ns("begin"))
    postgres_server.crash()
    stage.until(lambda: "the broker is back" in stage.log() and stage.broker.figures("plain").in_hand)
    stage.open_gate()
    stage.until(lambda: len(stage.ns()) > 2 or stage.empty("plain"))
    assert stage.ns() == [1, 1]


@pytest.mark.slow
def test_an_executor_with_another_broker_keeps_its_results_there(stage: Stage, postgres_server: Postgres) -> None:
    """The application's settings change, and an executor is replaced before the consumer is restarted."""
    postgres_server.create(other := new_queue())
    (stage.folder / "broker").write_text(stage.url)
    stage.publish("kept", 1)
    stage.consumer("--queue", "kept", "--no-fork", app="tests.apps.moving_broker")
    stage.until(lambda: stage.empty("kept"))
    (stage.folder / "broker").write_text(postgres_server.address(other))
    os.kill(stage.effects("end")[0]["pid"], signal.SIGKILL)
    stage.publish("kept", 2)
    stage.until(lambda: len(stage.ns()) > 2 or stage.empty("kept"))
    assert stage.ns() == [1, 2]
    count_results = "SELECT count(*) FROM postroom.results WHERE queue = 'kept' AND step = ''"
    assert postgres_server.value(count_results, other) == 1
    assert "broker settings have changed" in stage.log()
    postgres_server.drop(other)


@pytest.mark.medium
def test_a_clean_restart_repeats_nothing_and_keeps_the_order(stage: Stage, postgres_server: Postgres) -> None:
    """The consumer that runs the first event is the slower one to reconnect."""
    slower = stage.consumer("--queue", QUEUE, app=APP)
    stage.publish(QUEUE, {"n": 1, "do": "gate"}, {"n": 2}, headers={h.KEY: "a"})
    stage.until(lambda: stage.ns("begin"))
    faster = stage.consumer("--queue", QUEUE, app=APP)
    stage.until(lambda: stage.broker.figures(QUEUE).consumers == 2)
    slower.send_signal(signal.SIGSTOP)
    postgres_server.restart()
    stage.until(lambda: "the broker is back" in stage.log(faster))
    stage.broker.cancel(QUEUE, "none", running=False)  # releases what dead sessions hold, as consumers do later
    assert stage.broker.figures(QUEUE).in_hand >= 1
    slower.send_signal(signal.SIGCONT)
    stage.until(lambda: "the broker is back" in stage.log(slower))
    stage.open_gate()
    stage.until(lambda: stage.empty(QUEUE))
    assert (stage.ns("begin"), stage.ns("end")) == ([1, 2], [1, 2])


@pytest.mark.slow
@pytest.mark.parametrize("network", ["refuses", "is silent"])
def test_a_consumer_that_is_cut_off_stops_its_worker_before_another_starts_the_key(
    stage: Stage, postgres_server: Postgres, network: str
) -> None:
    proxy = Proxy(postgres_server.port)
    cut_off = stage.consumer("--queue", QUEUE, app=APP, POSTROOM_BROKER=proxy.through(stage.url))
    stage.publish(QUEUE, {"n": 1, "do": "gate"}, {"n": 2}, headers={h.KEY: "a"})
    stage.until(lambda: stage.ns("begin"))
    stage.consumer("--queue", QUEUE, app=APP)
    stage.until(lambda: stage.broker.figures(QUEUE).consumers == 2)
    if network == "refuses":
        proxy.redirect(None)
    else:
        proxy.hold()
        sessions = f"SELECT pid FROM pg_stat_activity WHERE application_name LIKE '%(pid {cut_off.pid})'"
        assert postgres_server.value(f"SELECT pg_terminate_backend(pid) FROM ({sessions}) its")
    stage.until(lambda: len(stage.ns("begin")) == 2)
    assert not alive(stage.effects("begin")[0]["pid"])
    assert "is killed, because the broker is unreachable" in stage.log(cut_off)
    stage.open_gate()
    stage.until(lambda: stage.empty(QUEUE))
    assert (stage.ns("begin"), stage.ns("end")) == ([1, 1, 2], [1, 2])
    assert stage.effects("begin")[1]["attempt"] == 1
    proxy.close()


@pytest.mark.slow
def test_a_table_that_is_locked_for_long_stops_no_worker(stage: Stage) -> None:
    """The wait for the lock looks like a silent connection, but the consumer reconnects and keeps its key."""
    stage.consumer("--queue", QUEUE, app=APP)
    stage.publish(QUEUE, {"n": 1, "do": "gate"}, {"n": 2}, headers={h.KEY: "a"})
    stage.until(lambda: stage.ns("begin"))
    with psycopg.connect(stage.url) as maintenance:
        maintenance.execute("LOCK TABLE postroom.events")
        stage.until(lambda: stage.log().count("the broker is gone") >= 2)  # after more than RECONNECT_GRACE
    stage.open_gate()
    stage.until(lambda: stage.empty(QUEUE))
    assert (stage.ns("begin"), stage.ns("end")) == ([1, 2], [1, 2])


@pytest.mark.medium
def test_an_event_whose_retry_the_database_refuses_is_buried(stage: Stage, postgres_server: Postgres) -> None:
    stage.broker.declare("plain")
    rule = "ALTER TABLE postroom.delayed ADD CONSTRAINT no_retries CHECK (false)"
    postgres_server.execute(rule, stage.url.rpartition("/")[2])
    failing, _ = stage.publish("plain", {"n": 1, "do": "fail"}, {"n": 2})
    stage.consumer("--queue", "plain")
    stage.until(lambda: stage.empty("plain"))
    assert stage.ns() == [2]
    assert "no_retries" in stage.reasons("plain")[failing]
    assert "the broker is gone" not in stage.log()
