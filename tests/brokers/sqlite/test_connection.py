"""Copying or deleting the SQLite broker's open files, or forking, loses no event."""

import os
import random
import re
import shutil
import signal
import sqlite3
import stat
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from types import FrameType

import pytest

from postroom.brokers.sqlite import connection as connections
from postroom.brokers.sqlite import liveness, wake
from postroom.brokers.sqlite.broker import SQLiteBroker
from postroom.brokers.sqlite.connection import FORK_TIMEOUT
from postroom.errors import BrokerError, NotPublished, PublishUnknown, SettingsError
from testbed.waiting import TIMEOUT, eventually
from tests import long_runs
from tests.brokers.conformance.consumer import Consumer
from tests.brokers.conformance.fork import in_fork
from tests.brokers.conformance.remote import RemoteConsumer
from tests.brokers.conformance.site import ids, message, messages
from tests.brokers.sqlite.conftest import Opened, other_program

NOBODY = 65534


def test_a_replaced_file_is_noticed(broker: SQLiteBroker, path: Path, opened: Opened) -> None:
    broker.publish("q", messages(1), 0, 30)
    consumer = opened(Consumer(broker))
    consumer.take("q", 1)
    for name in (path, Path(f"{path}-wal"), Path(f"{path}-shm")):
        name.unlink(missing_ok=True)
    broker.publish("q", [event := message()], 0, 30)
    consumer.wait_lost()
    consumer.wait_regained()
    assert ids(consumer.next("q", 1)) == [event.id]


def test_a_new_file_is_its_owners_alone_and_an_old_one_stays_as_it_is(broker: SQLiteBroker, path: Path) -> None:
    broker.declare("q")
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    broker.close()
    path.chmod(0o660)
    broker.declare("q2")
    assert stat.S_IMODE(path.stat().st_mode) == 0o660


def test_a_url_of_four_slashes_names_the_same_file(path: Path) -> None:
    SQLiteBroker(f"sqlite:///{path}").declare("q")
    assert SQLiteBroker(f"sqlite:////{path}").queues() == ["q"]
    with pytest.raises(SettingsError, match="names no file"):
        SQLiteBroker("sqlite:///")


def test_a_fork_leaves_an_open_hold_and_its_lock_alone(broker: SQLiteBroker, opened: Opened) -> None:
    broker.publish("q", messages(2), 0, 30)
    consumer = opened(Consumer(broker))
    held = consumer.take("q", 2)

    def publish() -> None:
        broker.publish("q", messages(1), 0, 30)
        assert broker.figures("q").consumers == 1
        assert broker.figures("q").in_hand == 2

    with in_fork(publish):
        pass
    assert broker.figures("q").in_hand == 2
    consumer.ack(held)
    consumer.next("q", 1)


@pytest.mark.medium
def test_a_child_outlives_the_parent_that_had_the_file_open(broker: SQLiteBroker, path: Path) -> None:
    """Were the parent's connection still open at the fork, its end would let a third process reset the log that
    the child is using."""
    program = f"""
import os, sys
from postroom.brokers.sqlite.broker import SQLiteBroker
from postroom.base.wire.message import Message
broker = SQLiteBroker({broker.url!r})
publish = lambda name: broker.publish("q", [Message(name, b"1", {{}}, 1.0)], 0, 30)
publish("parent")
if os.fork():
    os._exit(0)
publish("child")
sys.stdin.read(1)
publish("orphan")
print("done", flush=True)
"""
    child = subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert child.stdin is not None
    assert child.stdout is not None
    child.wait(TIMEOUT)
    eventually(lambda: broker.figures("q").ready == 2, "parent and child have published")
    broker.close()  # the last one to close would reset the log
    child.stdin.write(b"!")
    child.stdin.close()
    assert child.stdout.read() == b"done\n"
    child.stdout.close()
    assert ids(broker.peek("q", 9)) == ["parent", "child", "orphan"]
    ((check,),) = other_program(path).execute("PRAGMA integrity_check").fetchall()
    assert check == "ok"


def test_a_killed_publisher_leaves_whole_calls(broker: SQLiteBroker, path: Path) -> None:
    program = f"""
import itertools
from postroom.brokers.sqlite.broker import SQLiteBroker
from postroom.base.wire.message import Message
broker = SQLiteBroker({broker.url!r})
for call in itertools.count():
    broker.publish("q", [Message(f"{{call}}", b"1", {{}}, 1.0) for _ in range(50)], 0, 30)
    print(call, flush=True)
"""
    child = subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE)
    assert child.stdout is not None
    for _ in range(20):
        child.stdout.readline()
    child.kill()
    returned = 20 + len(child.stdout.read().splitlines())
    child.wait()
    child.stdout.close()
    ready = broker.figures("q").ready
    assert ready % 50 == 0
    assert returned * 50 <= ready <= (returned + 1) * 50


@pytest.mark.medium
@pytest.mark.parametrize("times", [25, pytest.param(long_runs.size(100, 500), marks=pytest.mark.slow)])
def test_a_fork_survives_a_signal_handler_that_raises(broker: SQLiteBroker, times: int) -> None:
    def fork_amid_signals() -> None:
        interrupted = 0

        def interrupt(_signal: int, _frame: FrameType | None) -> None:
            nonlocal interrupted
            interrupted += 1
            raise TimeoutError

        signal.signal(signal.SIGALRM, interrupt)
        sys.unraisablehook = lambda _: None  # Python tells there what a fork's hooks raise
        deadline = time.monotonic() + TIMEOUT / 2  # A large process on a busy machine forks slowly.
        while interrupted < times and time.monotonic() < deadline:
            # So that there is a connection to close. In time: it must not wait for a fork that is over.
            broker.publish("q", [message()], 0, FORK_TIMEOUT)
            with suppress(TimeoutError):
                signal.setitimer(signal.ITIMER_REAL, random.uniform(1e-6, 3e-3))
                if os.fork() == 0:
                    os._exit(0)
                signal.setitimer(signal.ITIMER_REAL, 0)
        broker.publish("q", [message()], 0, 5)
        broker.close()

    with in_fork(fork_amid_signals):
        pass


def seen_elsewhere(path: Path) -> list[str]:
    """The ids of all events, as another program finds them. SQLite deletes the write-ahead log when the last program
    closes the file, and this one may seem to be the last."""
    program = (
        "import sqlite3, sys; file = sqlite3.connect(sys.argv[1], timeout=30)\n"
        "for row in file.execute('SELECT id FROM events ORDER BY seq').fetchall(): print(*row)\n"
        "file.close()"
    )
    run = subprocess.run([sys.executable, "-S", "-c", program, path], capture_output=True, text=True, check=True)
    return run.stdout.split()


def copy_all(path: Path) -> None:
    """As a backup of the folder does."""
    for file in path.parent.glob("postroom.db*"):
        if file.is_file():
            file.read_bytes()


def test_a_process_that_copies_the_file_goes_on_publishing(broker: SQLiteBroker, path: Path) -> None:
    broker.publish("q", sent := messages(1), 0, 30)
    for copy in (lambda: shutil.copy(path, f"{path}.copy"), lambda: copy_all(path)):
        copy()
        assert seen_elsewhere(path) == ids(sent)
        sent += (more := messages(2))
        broker.publish("q", more, 0, 30)
        assert seen_elsewhere(path) == ids(sent)
    broker.close()
    assert seen_elsewhere(path) == ids(sent)


@pytest.mark.medium
def test_nobody_else_writes_while_a_process_that_copies_its_files_does(broker: SQLiteBroker, path: Path) -> None:
    other = RemoteConsumer(broker.url)
    other.publish("q", messages(1))
    with broker._handle.transaction() as connection:
        connection.execute("UPDATE events SET id = 'changed' WHERE seq > 0")
        copy_all(path)
        with pytest.raises(AssertionError, match=NotPublished.__name__):
            other.publish("q", messages(1), timeout=0.3)
    other.publish("q", more := messages(1))
    other.crash()
    assert seen_elsewhere(path) == ["changed", *ids(more)]


def test_a_consumer_that_copies_its_files_keeps_its_events(broker: SQLiteBroker, path: Path) -> None:
    broker.publish("q", messages(1), 0, 30)
    with closing(Consumer(broker)) as consumer, closing(RemoteConsumer(broker.url)) as other:
        consumer.take("q", 1)
        copy_all(path)
        for lock in Path(f"{path}{liveness.CONSUMERS}").iterdir():
            lock.read_bytes()
        assert other.peek("q", 1) == [], "it gives back what dead consumers had in hand"
        assert broker.figures("q").in_hand == 1


def test_the_last_to_close_the_file_leaves_one_file(broker: SQLiteBroker, path: Path) -> None:
    """Which is all that has to be copied then."""
    broker.publish("q", messages(1), 0, 30)
    assert broker.figures("q").ready == 1
    assert len(list(path.parent.iterdir())) == 3
    broker.close()
    assert list(path.parent.iterdir()) == [path]


@pytest.mark.medium
def test_a_child_that_was_forked_in_c_publishes_after_its_parent_has_closed(path: Path) -> None:
    """As uWSGI's workers, whose master has imported the application and ends first."""
    program = f"""
import ctypes, os, sys
from postroom.brokers.sqlite.broker import SQLiteBroker
from postroom.base.wire.message import Message
# Without the hooks, Python itself may hang in the child: if another thread of the parent has just asked for the
# interpreter's lock, the child waits until that thread has had it. So no thread asks.
sys.setswitchinterval(1000)
broker = SQLiteBroker("sqlite:///{path}")
publish = lambda name: broker.publish("q", [Message(name, b"1", {{}}, 1.0)], 0, 30)
publish("parent")
assert broker.figures("q").ready == 1
if ctypes.PyDLL(None).fork():
    broker.close()
    os._exit(0)
sys.setswitchinterval(0.005)
for name in sys.stdin:
    publish(name.strip())
    print(broker.figures("q").ready, flush=True)
"""
    child = subprocess.Popen(
        [sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    assert child.stdin is not None
    assert child.stdout is not None
    child.wait(TIMEOUT)  # for the parent
    sent = ["parent"]
    for name in ("first", "second", "third"):
        assert seen_elsewhere(path) == sent
        child.stdin.write(f"{name}\n")
        child.stdin.flush()
        sent.append(name)
        assert child.stdout.readline() == f"{len(sent)}\n"
    child.stdin.close()
    assert child.stdout.read() == ""
    child.stdout.close()
    assert seen_elsewhere(path) == sent


@pytest.mark.medium
@pytest.mark.parametrize("parent", ["broker.close()", "pass"])
def test_a_child_that_was_forked_in_the_middle_of_a_transaction_loses_nothing_silently(
    path: Path, parent: str
) -> None:
    """It cannot close what its parent was using, and SQLite goes on with that."""
    program = f"""
import os, sys
from postroom.brokers.sqlite.broker import SQLiteBroker
from postroom.errors import NotPublished
from postroom.base.wire.message import Message
broker = SQLiteBroker("sqlite:///{path}")
with broker._handle.transaction():
    if not os.fork():
        sys.stdin.read()
        try:
            broker.publish("q", [Message("child", b"1", {{}}, 1.0)], 0, 30)
        except NotPublished as error:
            print(error, flush=True)
        os._exit(0)
{parent}
os._exit(0)
"""
    child = subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    child.wait(TIMEOUT)  # for the parent
    if parent != "pass":  # the last reader deletes the log's index, in some versions of SQLite
        assert seen_elsewhere(path) == []
    output, _ = child.communicate()
    assert b"restart this process" in output


@pytest.mark.parametrize("deleted", ["-wal", "-shm"])
def test_a_deleted_log_is_noticed_before_the_next_event(broker: SQLiteBroker, path: Path, deleted: str) -> None:
    broker.publish("q", messages(1), 0, 30)
    assert broker.figures("q").ready == 1  # through another connection of this process
    other = sqlite3.connect(path)
    other.execute("PRAGMA wal_checkpoint")
    other.close()
    Path(f"{path}{deleted}").unlink()
    broker.publish("q", [event := message()], 0, 30)
    assert event.id in seen_elsewhere(path)
    assert broker.figures("q").ready == len(seen_elsewhere(path))


@pytest.mark.medium
def test_threads_that_find_the_files_deleted_do_not_wait_for_one_another(broker: SQLiteBroker, path: Path) -> None:
    """Each closes its own connection and needs the others closed. One round in ten, both waited in vain."""
    with ThreadPoolExecutor(2) as threads:
        for _ in range(15):
            broker.publish("q", messages(1), 0, 30)
            broker.figures("q")
            for name in (path, Path(f"{path}-wal"), Path(f"{path}-shm")):
                name.unlink()
            publishing = threads.submit(broker.publish, "q", messages(1), 0, 5)
            counting = threads.submit(broker.figures, "q")
            publishing.result()
            counting.result()


def test_a_log_that_is_deleted_during_a_publish_is_not_called_safe(
    broker: SQLiteBroker, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    broker.publish("q", messages(1), 0, 30)
    waiting = wake.waiting

    def delete_and_wait(connection: sqlite3.Connection, queue: int) -> list[str]:
        Path(f"{path}-wal").unlink()
        return waiting(connection, queue)

    with monkeypatch.context() as patched:
        patched.setattr(wake, "waiting", delete_and_wait)
        with pytest.raises(PublishUnknown, match="was deleted or replaced while it was in use"):
            broker.publish("q", messages(1), 0, 30)
    broker.publish("q", [event := message()], 0, 30)
    assert event.id in seen_elsewhere(path)


@pytest.mark.parametrize("deleted", ["-wal", "-shm"])
def test_a_log_that_is_deleted_while_a_connection_opens_is_noticed(
    broker: SQLiteBroker, path: Path, monkeypatch: pytest.MonkeyPatch, deleted: str
) -> None:
    broker.figures("q")  # through another connection, which shares the lock on the index
    index_lock, kept = connections.index_lock, []

    def delete_and_lock(database: str) -> object:
        monkeypatch.undo()
        Path(f"{path}{deleted}").unlink()
        return index_lock(database)

    monkeypatch.setattr(connections, "index_lock", delete_and_lock)
    try:
        broker.publish("q", [event := message()], 0, 30)
    except BrokerError as error:
        kept.append(error)  # as an error tracker does
        broker.publish("q", [event := message()], 0, 30)
    assert event.id in seen_elsewhere(path)
    assert broker.figures("q").ready == len(seen_elsewhere(path))


@pytest.mark.skipif(os.getuid() != 0, reason="only root can act as another user")
def test_a_command_that_root_runs_leaves_the_files_to_their_owner() -> None:
    with another_users_folder() as path:
        broker = SQLiteBroker(f"sqlite:///{path}")
        consumer = Consumer(broker)
        consumer.subscribe("q", 1)
        broker.publish("q", messages(1), 0, 30)
        paths = [path.parent, *path.parent.rglob("*")]
        assert len(paths) == 8
        assert {file.stat().st_uid for file in paths} == {NOBODY}
        consumer.close()
        broker.close()


@pytest.mark.skipif(os.getuid() != 0, reason="only root can act as another user")
@pytest.mark.parametrize("foreign", ["-consumers", "-shm"])
def test_a_file_beside_it_that_belongs_to_somebody_else_is_named(foreign: str) -> None:
    with another_users_folder() as path:
        if foreign == "-consumers":
            Path(f"{path}{foreign}").mkdir(mode=0o700)
        else:
            Path(f"{path}{foreign}").touch(mode=0o600)

        def consume() -> None:
            os.seteuid(NOBODY)
            with pytest.raises(BrokerError, match=rf"may not write {path}{foreign}: .* chown -R --reference={path} "):
                Consumer(SQLiteBroker(f"sqlite:///{path}"))

        with in_fork(consume):
            pass


@pytest.mark.skipif(os.getuid() != 0, reason="only root can act as another user")
@pytest.mark.parametrize("foreign", ["-consumers", "-shm"])
def test_a_file_beside_it_that_fewer_may_write_is_named(foreign: str) -> None:
    """Somebody has given others access to the database alone. The command that the error names mends it."""
    with another_users_folder() as path:
        beside = Path(f"{path}{foreign}")
        if foreign == "-consumers":
            beside.mkdir(mode=0o700)
        else:
            beside.touch(mode=0o600)
        os.chown(path, 0, 0)
        path.chmod(0o666)
        command = f"chmod -R ugo+rwX {beside}"

        def consume() -> None:
            os.seteuid(NOBODY)
            with pytest.raises(BrokerError, match=re.escape(command)):
                Consumer(SQLiteBroker(f"sqlite:///{path}"))
            os.seteuid(0)
            subprocess.run(command.split(), check=True)
            os.seteuid(NOBODY)
            Consumer(SQLiteBroker(f"sqlite:///{path}")).close()

        with in_fork(consume):
            pass


@contextmanager
def another_users_folder() -> Iterator[Path]:
    """With a database of that user in it, which nobody has open."""
    with tempfile.TemporaryDirectory() as name:
        path = Path(name, "postroom.db")
        broker = SQLiteBroker(f"sqlite:///{path}")
        broker.declare("q")
        broker.close()
        os.chown(name, NOBODY, NOBODY)
        os.chown(path, NOBODY, NOBODY)
        yield path


@pytest.mark.medium
def test_a_clock_that_is_set_back_does_not_hold_delayed_events_up(broker: SQLiteBroker, path: Path) -> None:
    with closing(Consumer(broker)) as consumer:
        broker.publish("retried", messages(1), 0, 30)
        (failed,) = consumer.take("retried", 1)
        assert consumer.reschedule(failed, {}, 1.0)
        broker.publish("delayed", messages(1), 1.0, 30)
        # To the file it is the same whether the clock goes back or what was written goes forward.
        with closing(sqlite3.connect(path, timeout=30, isolation_level=None)) as other:
            other.execute("UPDATE events SET due = due + 10800, since = since + 10800, published = published + 10800")
        consumer.subscribe("delayed", 1)
        assert len(consumer.next("delayed", 1) + consumer.next("retried", 1)) == 2


@pytest.mark.medium
def test_macos_is_not_asked_for_the_locks_of_linux() -> None:
    script = """
import fcntl, runpy, sys
from postroom.brokers.sqlite import connection
fcntl.F_OFD_SETLK = 90
fcntl.fcntl = lambda *arguments: 0
sys.platform = "darwin"
assert not runpy.run_module(connection.__name__)["locks_supported"]()
"""
    subprocess.run([sys.executable, "-W", "ignore", "-c", script], check=True)
