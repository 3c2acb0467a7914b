"""An application with SQLAlchemy. As a program, it commits a job and is killed before it can forward it."""

import os
import signal
import sys

from sqlalchemy import create_engine, text
from sqlalchemy.orm import sessionmaker

from postroom import assign_queue, queue_json_publish
from postroom.core.relay.background_relay import relay_of_process
from postroom.sqlalchemy import bind

from .acts import folder, note

Session = sessionmaker(create_engine(f"sqlite:///{folder()}/shop.db"))
bind(Session)


@assign_queue("orders", recycle_events=int(os.environ.get("RECYCLE_EVENTS", "0")) or None)
def ship(event: int) -> None:
    note("end", n=event)


if __name__ == "__main__":
    relay_of_process().pause(10)
    with Session.begin() as session:
        session.execute(text("CREATE TABLE IF NOT EXISTS orders (number INTEGER)"))
        session.execute(text("INSERT INTO orders VALUES (1)"))
        queue_json_publish("orders", int(sys.argv[1]))
    os.kill(os.getpid(), signal.SIGKILL)
