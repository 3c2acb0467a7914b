"""A database of which a container does not see all files."""

import os
from pathlib import Path

import pytest

from postroom.brokers.sqlite.broker import SQLiteBroker
from tests.brokers.conformance.site import ids, messages
from tests.containers import in_container

PUBLISH = """
import sys
from postroom.brokers.sqlite.broker import SQLiteBroker
from postroom.errors import PostroomError
from postroom.base.wire.message import Message
broker = SQLiteBroker("sqlite:///" + sys.argv[1])
print([finding.what for finding in broker.diagnose() if finding.level == "problem"])
try:
    broker.publish("q", [Message("event", b"1", {}, 0.0)], 0, 30)
    print("published")
except PostroomError as error:
    print(error)
"""


@pytest.fixture
def app(tmp_path: Path) -> Path:
    """The folder of the application in the container, with a file where the database shall be."""
    app = tmp_path / "app with space"
    app.mkdir()
    (app / "postroom.db").touch()
    return app


@pytest.mark.medium
@pytest.mark.parametrize("shared", ["file", "folder"])
def test_a_database_that_is_mounted_without_its_folder_is_refused(shared: str, app: Path, tmp_path: Path) -> None:
    source = tmp_path / "postroom.db"
    if shared == "file":
        source.touch()
        mounts = 'mount --bind "$shared" "$app/postroom.db"'
    else:  # Docker makes a folder if the file does not exist
        source.mkdir()
        mounts = 'rm "$app/postroom.db" && mkdir "$app/postroom.db" && mount --bind "$shared" "$app/postroom.db"'
    problems, refused = in_container(mounts, app, source, PUBLISH)
    for said in (problems, refused):
        assert "postroom.db is mounted by itself" in said
        assert "mount the folder that it is in" in said
    assert "not enqueued" in refused


@pytest.mark.medium
@pytest.mark.parametrize("has_locks", [True, False])
def test_a_folder_that_is_mounted_read_only_is_named(has_locks: bool, app: Path, tmp_path: Path) -> None:
    mounts = 'mount --bind "$app" "$app" && mount -o remount,bind,ro "$app"'
    # Without open file description locks, SQLite is the first to open the file.
    without = "from postroom.brokers.sqlite import connection; connection.locks_supported = lambda: False"
    *_, refused = in_container(mounts, app, tmp_path, PUBLISH if has_locks else without + PUBLISH)
    assert refused.endswith("is mounted read-only: mount it with write access")


@pytest.mark.medium
@pytest.mark.parametrize(
    "mounts",
    [
        'mount --bind "$shared" "$app"',
        # As systemd does for ReadWritePaths.
        'mount --bind "$app" "$app" && mount --bind "$app/postroom.db" "$app/postroom.db"',
    ],
)
def test_a_database_whose_folder_is_shared_is_used(mounts: str, app: Path, tmp_path: Path) -> None:
    shared = tmp_path / "shared"
    shared.mkdir()
    assert in_container(mounts, app, shared, PUBLISH) == ["[]", "published"]
    [file] = [file for file in (shared / "postroom.db", app / "postroom.db") if file.exists() and file.stat().st_size]
    assert ids(SQLiteBroker(f"sqlite:///{file}").peek("q", 1)) == ["event"]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("mounts", "warning"),
    [
        ('mount -t tmpfs tmpfs "$app"', "is in memory (tmpfs); a restart deletes the file"),
        (
            'cd "$shared" && mkdir low up work'
            ' && mount -t overlay overlay -o lowerdir=low,upperdir=up,workdir=work "$app"',
            "belongs to this container",
        ),
    ],
    ids=["tmpfs", "overlay"],
)
def test_the_doctor_warns_if_the_file_does_not_last(mounts: str, warning: str, app: Path, tmp_path: Path) -> None:
    script = """
import sys
from postroom.brokers.sqlite.broker import SQLiteBroker
found = SQLiteBroker("sqlite:///" + sys.argv[1]).diagnose()
print(*[finding.what for finding in found if finding.level == "warning"])
"""
    (tmp_path / "shared").mkdir()
    (output,) = in_container(mounts, app, tmp_path / "shared", script)
    assert warning in output


def test_a_link_leads_to_the_same_queues(broker: SQLiteBroker, path: Path, tmp_path: Path) -> None:
    link = tmp_path / "linked" / "q.db"
    link.parent.mkdir()
    link.symlink_to(path)
    linked = SQLiteBroker(f"sqlite:///{link}")
    linked.publish("q", sent := messages(1), 0, 30)
    assert ids(broker.peek("q", 1)) == ids(sent)
    linked.close()
    assert list(link.parent.iterdir()) == [link]


def test_the_doctor_warns_about_hard_links(broker: SQLiteBroker, path: Path, tmp_path: Path) -> None:
    broker.declare("q")
    os.link(path, tmp_path / "other.db")
    [finding] = [finding for finding in broker.diagnose() if "hard links" in finding.what]
    assert finding.level == "warning"


def test_the_doctor_warns_about_a_file_among_installed_packages(tmp_path: Path) -> None:
    """The default is beside the project, and pip may have installed the project."""
    folder = tmp_path / "site-packages"
    folder.mkdir()
    broker = SQLiteBroker(f"sqlite:///{folder}/postroom.db")
    assert [finding.level for finding in broker.diagnose() if "installed packages" in finding.what] == ["warning"]
