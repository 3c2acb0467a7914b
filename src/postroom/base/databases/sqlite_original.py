"""Tells a copy of an SQLite file from one that was moved, or is mounted at another path."""

import os
import sqlite3
from contextlib import closing
from pathlib import Path


def has_original(own_path: bytes, path: str, id_query: str, file_id: float) -> bool:
    """Returns whether another file at ``path`` has this id. A file that cannot be read is assumed to have it."""
    original = Path(path)
    try:
        if original.samefile(os.fsdecode(own_path)):
            return False
        # Without its log, the file is complete. To open it as usual would create a log that belongs to this user.
        has_log = all(Path(f"{path}{suffix}").exists() for suffix in ("-wal", "-shm"))
        address = f"{original.as_uri()}?{'mode=ro' if has_log else 'immutable=1'}"
        with closing(sqlite3.connect(address, uri=True)) as connection:
            return (file_id,) in connection.execute(id_query).fetchall()
    except FileNotFoundError, NotADirectoryError:
        return False
    except OSError:
        return True
    except sqlite3.Error as error:
        return error.sqlite_errorcode not in (sqlite3.SQLITE_ERROR, sqlite3.SQLITE_NOTADB)  # It lacks the table.
