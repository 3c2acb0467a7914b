"""How the SQLite broker knows which consumers are dead or hang."""

import subprocess
import sys
import time
from pathlib import Path

import pytest

from postroom.brokers.sqlite import liveness
from postroom.brokers.sqlite.broker import SQLiteBroker
from postroom.brokers.tables.claims import LEASE
from testbed.waiting import TIMEOUT, eventually
from tests.brokers.conformance.consumer import Consumer
from tests.brokers.conformance.remote import RemoteConsumer
from tests.brokers.conformance.site import ids, messages
from tests.brokers.sqlite.conftest import Opened, other_program


@pytest.mark.slow
def test_a_living_consumer_gets_what_a_dead_one_held(broker: SQLiteBroker, opened: Opened) -> None:
    dead = RemoteConsumer(broker.url)
    broker.publish("q", sent := messages(3), 0, 30)
    dead.take("q", 3)
    heir = opened(Consumer(broker))
    heir.subscribe("q", 10)
    dead.crash()
    died = time.monotonic()
    back = heir.next("q", 3)
    assert time.monotonic() - died < LEASE / 3, "known by its lock: its lease would take longer"
    assert ids(back) == ids(sent)
    assert [delivery.returns for delivery in back] == [1, 1, 1]


def test_the_files_of_the_dead_are_removed(broker: SQLiteBroker, path: Path, opened: Opened) -> None:
    dead = RemoteConsumer(broker.url)
    dead.subscribe("q", 1)
    dead.crash()
    folder = Path(f"{path}{liveness.CONSUMERS}")
    assert len(list(folder.iterdir())) == 1
    opened(Consumer(broker))
    eventually(lambda: len(list(folder.iterdir())) == 1, "only the living consumer's lock is there")


def test_a_frozen_consumer_loses_its_events_and_cannot_acknowledge_them(
    broker: SQLiteBroker, path: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(liveness, "RENEW_INTERVAL", 0.1)
    frozen = opened(RemoteConsumer(broker.url))
    broker.publish("q", sent := messages(2), 0, 30)
    late = frozen.take("q", 2)
    frozen.freeze()
    other_program(path).execute("UPDATE holds SET lease = 0")
    heir = opened(Consumer(broker))
    back = heir.take("q", 2)
    assert ids(back) == ids(sent)
    frozen.thaw()
    frozen.ack(late)
    frozen.unsubscribe("q")
    eventually(lambda: broker.figures("q").consumers == 1, "the frozen one is back and has left the queue")
    assert broker.figures("q").in_hand == 2
    heir.ack(back)
    eventually(lambda: broker.figures("q").in_hand == 0, "the heir's acknowledgement counts")


@pytest.mark.medium
def test_a_lease_is_renewed_while_events_are_held(
    broker: SQLiteBroker, path: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(liveness, "RENEW_INTERVAL", 0.05)
    broker.publish("q", messages(1), 0, 30)
    opened(Consumer(broker)).take("q", 1)
    other = other_program(path)

    def lease() -> float:
        return float(other.execute("SELECT lease FROM holds").fetchall()[0][0])

    first = lease()
    eventually(lambda: lease() > first, "the lease is renewed")


def test_a_consumer_whose_lock_file_was_removed_makes_another(
    broker: SQLiteBroker, path: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(liveness, "RENEW_INTERVAL", 0.05)
    opened(Consumer(broker)).subscribe("q", 1)
    eventually(lambda: broker.figures("q").consumers == 1, "it is subscribed")
    for lock in Path(f"{path}{liveness.CONSUMERS}").iterdir():
        lock.unlink()
    eventually(lambda: broker.figures("q").consumers == 1, "it is alive again")


@pytest.mark.medium
def test_an_open_hold_does_not_keep_the_interpreter_from_ending(broker: SQLiteBroker) -> None:
    program = f"""
import asyncio
from postroom.brokers.sqlite.broker import SQLiteBroker
class Listener:
    def __getattr__(self, name): return lambda *_: None
async def main():
    hold = SQLiteBroker({broker.url!r}).session(asyncio.get_running_loop(), Listener(), "leaver")
    await hold.open()
    hold.subscribe("q", 5)
asyncio.run(main())
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=TIMEOUT)
    assert broker.figures("q").consumers == 0
