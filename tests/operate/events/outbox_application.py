"""An application with events in its outbox."""

import sqlite3
import time
from pathlib import Path

from postroom.base.wire.message import Message, new_id
from postroom.core.outbox.connection import write
from tests.project import Project

APPLICATION = """
import socket
import sqlite3
from postroom import configure
configure(outbox="shop:connect", base_dir={folder!r})

def connect():
    return sqlite3.connect({file!r})
"""


class Shop(Project):
    """The application with an outbox in an SQLite file."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, f"sqlite:///{folder}/postroom.db")
        self.file = folder / "shop.db"
        text = APPLICATION.format(folder=str(folder), file=str(self.file))
        (folder / "shop" / "__init__.py").write_text(text)

    def commit(self, queue: str, ages: list[float]) -> None:
        """Commits one event to the outbox for each age, which is in seconds."""
        connection = sqlite3.connect(self.file)
        body = b'{"email": "ada@example.com", "team": 1}'
        write(connection, queue, [Message(new_id(), body, {}, time.time() - age) for age in ages], 0)
        connection.commit()
        connection.close()
