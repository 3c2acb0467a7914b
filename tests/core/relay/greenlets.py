"""Commits to the outbox in a file, in a process with gevent. Ends with status 0 if all is published."""

from gevent import monkey

monkey.patch_all()

import os  # noqa: E402
import sqlite3  # noqa: E402
import sys  # noqa: E402
import time  # noqa: E402

from postroom import configure  # noqa: E402
from postroom.base.databases.dialect import dialect_of  # noqa: E402
from postroom.base.wire.message import Message, new_id  # noqa: E402
from postroom.core.outbox.connection import write  # noqa: E402
from postroom.core.outbox.database import OutboxDatabase  # noqa: E402
from postroom.core.relay.background_relay import BackgroundRelay  # noqa: E402


def open_outbox(file: str) -> OutboxDatabase:
    connection = sqlite3.connect(file, isolation_level=None)
    return OutboxDatabase(file, connection, dialect_of(connection), connection.close)


if __name__ == "__main__":
    configure(broker="memory://greenlets")
    file = sys.argv[1]
    open_outbox(file).create_tables()
    relay, session = BackgroundRelay(open_outbox), sqlite3.connect(file)
    for _ in range(3):
        write(session, "jobs", [Message(new_id(), b"1", {}, time.time())], 0)
        session.commit()
        relay.put(file, "jobs")
        if not relay.settle("jobs", 5.0):
            os._exit(1)
