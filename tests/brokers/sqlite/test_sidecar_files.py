"""Two users of one group share the SQLite broker and the files beside it."""

import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from postroom.brokers.sqlite.broker import SQLiteBroker
from postroom.errors import BrokerError
from tests.brokers.conformance.consumer import Consumer
from tests.brokers.conformance.fork import in_fork

pytestmark = pytest.mark.skipif(
    os.getuid() != 0 or sys.platform != "linux", reason="acts as other users, as root on Linux"
)

GROUP, WORKER, WEB = 42000, 42001, 42002


@pytest.fixture
def database(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """An empty file that only the worker may use, in a folder that the group may write."""
    with tempfile.TemporaryDirectory() as folder:
        monkeypatch.setattr(tempfile, "tempdir", folder)  # for the users' private folders
        path = Path(folder, "postroom.db")
        path.touch(0o600)
        for place in (path.parent, path):
            os.chown(place, WORKER, GROUP)
        path.parent.chmod(0o770)
        use_everything_as_root(Path(folder, "imports", "postroom.db"))
        yield path


def use_everything_as_root(path: Path) -> None:
    """Causes the late imports, because other users may be unable to read the interpreter's files."""
    path.parent.mkdir()
    with closing(SQLiteBroker(f"sqlite:///{path}")) as broker, closing(start_worker(broker)):
        broker.reports({"q": 1}, 0.1)


def run_in_fork(check: Callable[[], None]) -> None:
    def run() -> None:
        try:
            check()
        finally:
            os.seteuid(0)  # Only root may write the report of a failure.

    with in_fork(run):
        pass


def become(user: int) -> None:
    """Acts as this user, whose primary group is not the shared one."""
    os.seteuid(0)
    os.setgroups([GROUP])
    os.setegid(user)
    os.setresuid(user, user, 0)


def start_worker(broker: SQLiteBroker) -> Consumer:
    consumer = Consumer(broker)
    consumer.subscribe("q", 1)
    broker.history_tables().replace([], [])  # creates the history
    return consumer


@pytest.mark.parametrize("folder_mode", [0o770, 0o2770], ids=oct)
def test_the_group_may_write_everything_that_a_worker_creates(database: Path, folder_mode: int) -> None:
    database.parent.chmod(folder_mode)
    database.chmod(0o660)

    def check() -> None:
        become(WORKER)
        start_worker(SQLiteBroker(f"sqlite:///{database}"))
        files = [*database.parent.glob("postroom.db-*"), *database.parent.glob("postroom.db-*/*")]
        assert len(files) == 8
        become(WEB)
        assert [file for file in files if not os.access(file, os.R_OK | os.W_OK, effective_ids=True)] == []

    run_in_fork(check)


@pytest.mark.parametrize("action", ["history", "reports"])
def test_after_a_late_chmod_one_error_names_all_files_and_their_repair(database: Path, action: str) -> None:
    def check() -> None:
        become(WORKER)
        broker = SQLiteBroker(f"sqlite:///{database}")
        start_worker(broker)
        actions = {"history": broker.history_tables().gaps, "reports": lambda: broker.reports({"q": 1}, 0.1)}
        for suffix in ("", "-wal", "-shm"):
            Path(f"{database}{suffix}").chmod(0o660)
        become(WEB)
        with pytest.raises(BrokerError) as caught:
            actions[action]()
        problem, _, command = str(caught.value).partition(": run as root")
        assert problem.endswith(f"may not write {database}-consumers, {database}-sockets, {database}-history")
        os.setresuid(0, 0, 0)
        subprocess.run(["sh", "-c", command], check=True)
        become(WEB)
        actions[action]()

    run_in_fork(check)
