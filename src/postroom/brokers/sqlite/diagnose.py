"""The checks of ``postroom doctor`` for the SQLite file: its location, permissions and integrity."""

import os
import sqlite3
import time
from collections.abc import Generator, Iterator
from contextlib import closing
from pathlib import Path
from urllib.parse import quote

from postroom.base.databases.tables import BROKER_FILE_ID
from postroom.base.finding import Finding
from postroom.base.problem import Problem
from postroom.base.system.disks import find_nearly_full
from postroom.base.system.files import is_absent
from postroom.base.text.shell import shell_command
from postroom.brokers import mounts
from postroom.brokers.shared_findings import low_disk, no_writes

from . import faults
from .connection import Handle
from .schema import NONE

LARGE_LOG = 1 << 30
CHECK_TIMEOUT = 10.0

_TEST_INSERT = "INSERT INTO events (queue, state, published, id, body) VALUES (0, ?, 0, '', x'')"  # it is rolled back

# Prefixes of file system types.
NETWORKED = ("nfs", "cifs", "smb", "afs", "ceph", "gluster", "lustre", "fuse.sshfs", "fuse.s3fs")
OF_HOST = ("9p", "virtiofs", "fakeowner", "fuse.grpcfuse", "fuse.osxfs", "fuse.vmhgfs", "vboxsf", "prl_fs")
IN_MEMORY = ("tmpfs", "ramfs")


def file(path: Path) -> Generator[Finding, None, bool]:
    """Yields findings about the file and its folder. Returns whether the file exists and can be used."""
    yield Finding.ok("versions", f"SQLite {sqlite3.sqlite_version}")
    folder = path.parent
    if is_absent(folder) or folder.is_file():
        yield Finding.problem(
            "file",
            f"the folder {folder} does not exist",
            f"{shell_command(t'mkdir -p {folder}')}, or correct the broker's URL",
        )
        return False
    if trouble := mounts.find_location_problem(str(path)):
        yield Finding.problem("file", trouble)
        return False
    yield from _check_file_system(folder)
    if {"site-packages", "dist-packages"} & set(folder.parts):
        yield Finding.warning(
            "file",
            f"{folder} holds installed packages; the file is deleted with them, and its jobs are lost",
            "set the broker to a file among your data, or to PostgreSQL",
        )
    if not os.access(folder, os.W_OK | os.X_OK):
        yield Finding.problem(
            "file", f"this user cannot write to {folder}", "give it access: SQLite makes files beside its own"
        )
    if is_absent(path):
        for disk in find_nearly_full([str(folder)]):  # the list of problems has it once the file exists
            make_finding = Finding.problem if disk.critical else Finding.warning
            yield make_finding("file", disk.describe(), "make room")
        yield Finding.warning(
            "file",
            f"{path} does not exist yet, so no worker uses it and no queue was checked",
            "it is created on first use; if workers already run, give this command their setting broker",
        )
        return False
    if not os.access(path, os.R_OK | os.W_OK):
        yield Finding.problem(
            "file", f"this user cannot read and write {path}", f"{shell_command(t'ls -l {path}')}; workers need both"
        )
    if path.stat().st_mode & 0o007:
        yield Finding.warning(
            "file", f"every user of this machine may open {path}", shell_command(t"chmod o= {path}")
        )
    if path.stat().st_nlink > 1:
        yield Finding.warning(
            "file",
            f"{path} has other names too (hard links); jobs are lost if two processes use different ones",
            f"find the others with  find / -xdev -samefile {path}  and delete them",
        )
    yield from _content(path)
    return True


def _check_file_system(folder: Path) -> Iterator[Finding]:
    place = mounts.place(str(folder))
    kind = "" if place is None else place.kind
    if kind.startswith(NETWORKED):
        yield Finding.problem(
            "file", f"{folder} is on a network file system ({kind})", "put the file on a local disk"
        )
    elif kind.startswith(OF_HOST):
        yield Finding.warning(
            "file",
            f"{folder} belongs to the host of this virtual machine ({kind}); jobs are lost if processes on both "
            "sides use the file",
            "put the file on a disk of the virtual machine, with Docker into a volume",
        )
    elif kind == "overlay":
        yield Finding.warning(
            "file",
            f"{folder} belongs to this container: others do not see the file, and it is deleted with the container",
            "mount a folder there, or a volume",
        )
    elif kind in IN_MEMORY:
        yield Finding.warning(
            "file", f"{folder} is in memory ({kind}); a restart deletes the file", "put it on a disk"
        )


def _content(path: Path) -> Iterator[Finding]:
    try:
        connection = sqlite3.connect(f"file:{quote(str(path))}?mode=ro", uri=True, timeout=5)
    except sqlite3.Error as error:
        yield Finding.problem("file", f"{path} cannot be opened: {error}")
        return
    deadline = time.monotonic() + CHECK_TIMEOUT
    # SQLite calls the handler every 100,000 instructions, and interrupts the statement if it returns true.
    connection.set_progress_handler(lambda: time.monotonic() > deadline, 100_000)
    try:
        ((mode,),) = connection.execute("PRAGMA journal_mode").fetchall()
        verdicts = [row[0] for row in connection.execute("PRAGMA quick_check(3)").fetchall()]
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode == sqlite3.SQLITE_INTERRUPT:
            yield Finding.ok(
                "file",
                f"{path} is too large to be checked completely in {CHECK_TIMEOUT:.0f} s; no damage was found so far",
            )
        else:
            yield Finding.problem("file", f"{path} cannot be checked: {error}")
        return
    except sqlite3.DatabaseError as error:
        verdicts = [str(error)]
        mode = "wal"
    finally:
        connection.close()
    if verdicts != ["ok"]:
        yield Finding.problem(
            "file",
            f"{path} is damaged: {'; '.join(verdicts)}",
            f"stop all processes, keep a copy, restore a backup or run {shell_command(t'sqlite3 {path} .recover')}",
        )
    elif mode != "wal":
        yield Finding.warning(
            "file", f"{path} is in journal mode {mode}, not wal", "Postroom changes that when it uses the file"
        )
    else:
        yield Finding.ok("file", f"{path} is sound, {path.stat().st_size >> 10:,} KiB")
    log = Path(f"{path}-wal")
    if log.exists() and log.stat().st_size > LARGE_LOG:
        yield Finding.warning(
            "file",
            f"{log} has grown to {log.stat().st_size >> 20:,} MiB",
            f"a process keeps a read transaction open: lsof {path}",
        )


def hazards(handle: Handle) -> list[Problem]:
    """Returns the file's current problems: a nearly full disk, and a failure to insert a test event, as when a
    forgotten transaction keeps the file locked. The insert is rolled back."""
    problems = [low_disk(disk, "the broker's file") for disk in find_nearly_full([str(Path(handle.path).parent)])]
    deadline = time.monotonic() + handle.timeout
    with handle.lock:
        try:
            connection = handle.connection(deadline)
            handle.begin(deadline)
            connection.execute(_TEST_INSERT, (NONE,))
        except sqlite3.Error as error:
            problems.append(no_writes(faults.explain(error, handle.path)))
        finally:
            handle.end()
    return problems


def files_in(folder: Path) -> Iterator[Path]:
    """Yields the files in a folder that are Postroom databases. Opens them read-only."""
    for file in sorted(folder.iterdir()):
        if not file.is_file():
            continue
        try:
            with closing(sqlite3.connect(f"file:{quote(str(file))}?mode=ro", uri=True)) as connection:
                ((application,),) = connection.execute("PRAGMA application_id").fetchall()
        except sqlite3.Error:  # no database
            continue
        if application == BROKER_FILE_ID:
            yield file
