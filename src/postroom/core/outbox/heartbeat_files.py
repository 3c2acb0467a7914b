"""Keeps the heartbeats of relays beside an SQLite database, as the modification times of empty files.

They cannot be rows there. While another connection writes, and in WAL mode also afterwards, SQLite refuses the first
write of a transaction that has already read. An idle relay would thus fail the application's requests and jobs.
"""

import hashlib
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from postroom.base.system.files import is_absent
from postroom.brokers.sqlite import sidecar_files
from postroom.errors import OutboxError

FOLDER_SUFFIX: Final = "-postroom-relays"


class HeartbeatFiles:
    """The heartbeats for the database at the path ``database``, which count for ``timeout`` seconds. The methods
    raise OutboxError."""

    def __init__(self, database: str, timeout: float) -> None:
        self._database = database
        self._folder = Path(f"{database}{FOLDER_SUFFIX}")
        self._timeout = timeout

    def beat(self, relay: str) -> None:
        """Records a relay's heartbeat, and deletes the files of dead relays."""
        with self._translating_errors():
            sidecar_files.folder(self._database, FOLDER_SUFFIX)
            self._file(relay).touch()
            for file in self._folder.iterdir():
                if not self._is_recent(file):
                    with suppress(OSError):  # another relay was faster, or the file is not ours to delete
                        file.unlink()

    def leave(self, relay: str) -> None:
        with self._translating_errors():
            self._file(relay).unlink(missing_ok=True)

    def is_alive(self, relay: str) -> bool:
        with self._translating_errors():
            return self._is_recent(self._file(relay))

    def count(self) -> int:
        """Returns how many relays have a recent heartbeat."""
        with self._translating_errors():
            return 0 if is_absent(self._folder) else sum(map(self._is_recent, self._folder.iterdir()))

    def _file(self, relay: str) -> Path:
        # Not every file system allows the characters of a relay's name.
        return self._folder / hashlib.sha256(relay.encode()).hexdigest()[:32]

    def _is_recent(self, file: Path) -> bool:
        try:
            # A heartbeat far in the future does not count either: the clock was set back.
            return abs(time.time() - file.stat().st_mtime) <= self._timeout
        except FileNotFoundError:
            return False

    @contextmanager
    def _translating_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise OutboxError(
                f"the heartbeats of relays need the folder {self._folder}, with the database's permissions: {error}"
            ) from error
