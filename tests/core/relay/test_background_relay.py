"""In the background relay, a stuck queue does not block the others."""

import contextlib
import random
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

from postroom.base.wire.message import Message, new_id
from postroom.brokers.memory import MemoryBroker
from postroom.core.outbox.connection import write
from postroom.core.outbox.database import OutboxDatabase
from postroom.core.relay import background_relay
from postroom.core.relay.background_relay import BackgroundRelay
from postroom.errors import NotPublished
from testbed.database import Database
from testbed.waiting import TIMEOUT, eventually
from tests.brokers.conformance.fork import in_fork

from .conftest import opened


@pytest.fixture
def its(broker: MemoryBroker, database: Database, monkeypatch: pytest.MonkeyPatch) -> Iterator[BackgroundRelay]:
    """A background relay whose databases are all the one."""
    monkeypatch.setattr(background_relay, "IDLE_TIMEOUT", 0.1)
    courier_ = BackgroundRelay(lambda name: opened(database))
    yield courier_
    courier_.finish(TIMEOUT)
    assert not courier_._dirty


@pytest.fixture
def mended(monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """Until it is set the broker lets who publishes to "sick" wait, and then refuses. To "slow" it takes a while."""
    publish = MemoryBroker.publish
    mended = threading.Event()

    def hesitate(its: MemoryBroker, queue: str, messages: Any, delay: float, timeout: float) -> None:
        if queue == "sick" and not mended.is_set():
            mended.wait(2 * TIMEOUT)
            raise NotPublished("not confirmed", [message.id for message in messages])
        if queue == "slow":
            mended.wait(0.6 * background_relay.STUCK_AFTER)
        publish(its, queue, messages, delay, timeout)

    monkeypatch.setattr(MemoryBroker, "publish", hesitate)
    return mended


def commit(its: BackgroundRelay, session: Any, *queues: str, number: int = 1) -> None:
    for queue in queues:
        write(session, queue, [Message(new_id(), b"%d" % number, {}, time.time())], 0)
        session.commit()
        its.put("shop", queue)


@pytest.mark.medium
@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
def test_a_queue_that_does_not_confirm_keeps_no_other(
    its: BackgroundRelay, broker: MemoryBroker, outbox: OutboxDatabase, session: Any, mended: threading.Event
) -> None:
    commit(its, session, "sick")
    for number in range(20):
        commit(its, session, f"well{number}")
        its.settle(f"well{number}", TIMEOUT)
    assert not its.settle("sick", 0.1)
    mended.set()
    assert its.settle("sick", TIMEOUT)
    assert [message.body for message in broker.peek("sick", 10)] == [b"1"]


@pytest.mark.medium
@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
def test_a_waiting_caller_notices_a_relay_that_gets_stuck_during_the_wait(
    its: BackgroundRelay, broker: MemoryBroker, outbox: OutboxDatabase, session: Any, mended: threading.Event
) -> None:
    commit(its, session, "slow", "sick", "well")
    its.settle("well", TIMEOUT)
    assert outbox.queues() == ["sick"]
    mended.set()
    its.settle("sick", TIMEOUT)


@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
def test_a_lock_that_is_held_for_long_keeps_no_other(
    its: BackgroundRelay, broker: MemoryBroker, outbox: OutboxDatabase, session: Any
) -> None:
    with outbox.locked("held", wait=False, silence=60):
        commit(its, session, "held", "free")
        its.settle("free", TIMEOUT)
        assert outbox.queues() == ["held"]
    its.settle("held", TIMEOUT)


@pytest.mark.medium
@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
def test_all_of_two_threads_leaves_once_and_in_order(
    its: BackgroundRelay, broker: MemoryBroker, outbox: OutboxDatabase, session: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(background_relay, "STUCK_AFTER", 0.0)
    for number in range(200):
        commit(its, session, f"other{number % 3}")
        commit(its, session, "jobs", number=number)
    its.settle("jobs", TIMEOUT)
    assert [int(message.body) for message in broker.peek("jobs", 1000)] == list(range(200))


@pytest.mark.medium
@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
def test_nothing_is_left_that_comes_when_the_thread_ends(
    its: BackgroundRelay, outbox: OutboxDatabase, session: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(background_relay, "IDLE_TIMEOUT", 0.02)
    for _ in range(10):
        with its._changed:  # so its thread has waited long enough, but cannot go on yet
            commit(its, session, "jobs")
            time.sleep(0.04)
        eventually(lambda: outbox.queues() == [])


@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
def test_the_relay_survives_a_connection_that_cannot_be_closed(
    its: BackgroundRelay,
    database: Database,
    outbox: OutboxDatabase,
    session: Any,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def close() -> None:
        closed.append(True)
        raise RuntimeError("the pool is closed")

    closed: list[bool] = []
    monkeypatch.setattr(
        its, "_open", lambda _: OutboxDatabase("shop", opened(database)._connection, outbox.dialect, close)
    )
    for number in range(2):
        commit(its, session, "jobs")
        eventually(lambda: outbox.queues() == [])
        eventually(lambda number=number: len(closed) > number)


@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
def test_nothing_waits_in_tables_that_are_gone(
    its: BackgroundRelay,
    broker: MemoryBroker,
    outbox: OutboxDatabase,
    session: Any,
    mended: threading.Event,
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level("INFO", "postroom")
    commit(its, session, "sick")
    session.execute("DROP TABLE postroom_outbox")
    session.commit()
    mended.set()
    its.settle("sick", TIMEOUT)
    assert "the committed jobs for sick stay in the outbox" in caplog.text
    assert "published again" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
def test_a_signal_handler_interrupts_a_commit_anywhere(
    broker: MemoryBroker, database: Database, outbox: OutboxDatabase
) -> None:
    """It commits too, and then raises."""

    class Interrupted(Exception):
        pass

    def commit_amid_signals() -> None:
        commit_relay, session = BackgroundRelay(lambda name: opened(database)), database.connect()
        interrupted, may_raise = 0, False

        def interrupt(_signal: int, _frame: FrameType | None) -> None:
            nonlocal interrupted
            interrupted += 1
            commit_relay.put("shop", "jobs")
            commit_relay.settle("jobs", TIMEOUT)
            if may_raise:  # otherwise the signal has come too late, and nothing would catch it
                raise Interrupted

        signal.signal(signal.SIGALRM, interrupt)
        while interrupted < 300:
            write(session, "jobs", [Message(new_id(), b"1", {}, time.time())], 0)
            session.commit()
            with contextlib.suppress(Interrupted):
                may_raise = True
                signal.setitimer(signal.ITIMER_REAL, random.uniform(1e-6, 1e-3))
                commit_relay.put("shop", "jobs")
                commit_relay.settle("jobs", TIMEOUT)
                may_raise = False
            signal.setitimer(signal.ITIMER_REAL, 0)
        commit_relay.put("shop", "jobs")
        commit_relay.settle("jobs", TIMEOUT)
        assert outbox_is_empty(session)

    with in_fork(commit_amid_signals):
        pass


def outbox_is_empty(session: Any) -> bool:
    return session.execute("SELECT count(*) FROM postroom_outbox").fetchone() == (0,)  # type: ignore[no-any-return]


@pytest.mark.slow
def test_the_background_relay_publishes_what_greenlets_commit(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tests.core.relay.greenlets", str(tmp_path / "shop.db")]
    subprocess.run(command, check=True, timeout=TIMEOUT)
