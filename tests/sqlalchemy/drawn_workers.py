"""An application whose workers take the steps that their events list, and record what they see."""

import asyncio
import json
import logging
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

from asgiref.sync import sync_to_async
from sqlalchemy import URL, NullPool, make_url, select
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from postroom import Queue, aqueue_json_publish, assign_queue, queue_json_publish
from postroom.sqlalchemy import bind
from tests.sqlalchemy.drawn_database import (
    READS,
    WRITES,
    Note,
    async_engine,
    begin_on_sqlite,
    blocking_engine,
    connect_args,
)

QUEUES = ["blocking", "blocking-once", "async", "async-once"]


class DrawnError(Exception):
    """The failure that a ``fail`` step raises on purpose."""


def declare_from_environment() -> None:
    application, url, records = json.loads(os.environ["DRAWN"])
    declare(application, make_url(url), Path(records))


def declare(application: str, url: URL, records: Path) -> Callable[[], None]:
    """Declares the workers of the application ``plain`` or ``Flask``. Returns a function that closes it."""
    app = Application(application, url, records)

    def consume(event: dict[str, Any]) -> None:
        app.consume(event)

    async def consume_async(event: dict[str, Any]) -> None:
        await app.consume_async(event)

    for name in QUEUES:
        if application == "plain" or name != "async-once":
            worker = consume if name.startswith("blocking") else consume_async
            assign_queue(Queue(name, dict[str, Any], max_attempts=1), once=name.endswith("once"))(worker)
    logging.getLogger("postroom").addHandler(app)

    def close() -> None:
        if application == "plain":
            app.sessions["long-lived"]().close()
        app.dispose()

    return close


class Application(logging.Handler):
    """Runs the steps of events. It is also a logging handler, which records Postroom's warnings."""

    def __init__(self, application: str, url: URL, records: Path) -> None:
        super().__init__(logging.WARNING)
        self.records = records
        self.jobs: Queue[Any] = Queue("drawn")
        self.other_sessions: list[Any] = []
        if application == "Flask":
            import flask
            import flask_sqlalchemy

            from postroom.flask import init_app

            app = flask.Flask(__name__)
            app.config["SQLALCHEMY_DATABASE_URI"] = url
            app.config["SQLALCHEMY_ENGINE_OPTIONS"] = {"connect_args": connect_args(url)}
            db = flask_sqlalchemy.SQLAlchemy(app)
            with app.app_context():
                self.engine = db.engine
            begin_on_sqlite(self.engine)
            self.sessions = {"Flask": db.session}
            init_app(app)
        else:
            self.engine = blocking_engine(url)
            self.async_factory = async_sessionmaker(async_engine(url, poolclass=NullPool))
            long_lived = Session(self.engine)
            self.sessions = {
                "scoped": scoped_session(sessionmaker(self.engine)),
                "async scoped": async_scoped_session(self.async_factory, asyncio.current_task),
                "long-lived": lambda: long_lived,
            }
            bind(self.sessions["async scoped"], self.sessions["scoped"])

    def dispose(self) -> None:
        logging.getLogger("postroom").removeHandler(self)
        self.engine.dispose()

    def emit(self, record: logging.LogRecord) -> None:
        self.write_record(warning=record.getMessage())

    def write_record(self, **record: Any) -> None:
        """Appends a line of JSON to the file that the test reads."""
        with self.records.open("a") as file:
            file.write(json.dumps(record) + "\n")

    def consume(self, event: dict[str, Any]) -> None:
        self.other_sessions = []
        for action, variant, name in event["steps"]:
            if action == "enqueue":
                self.write_record(job=name, id=queue_json_publish(self.jobs, {"name": name}))
            elif action == "close the others":
                while self.other_sessions:
                    self.other_sessions.pop().close()
            elif action == "another session reads":
                self.other_sessions.append(other_session := Session(self.engine))
                READS[variant](other_session)
            elif action == "another session writes and rolls back":
                with Session(self.engine) as other_session:
                    _write_and_roll_back(other_session, variant, name)
            else:
                self.run_step(self.sessions[event["session"]](), action, variant, name)
        self.write_record(done=True)

    async def consume_async(self, event: dict[str, Any]) -> None:
        if event["thread"] == "to_thread":
            await asyncio.to_thread(self.consume, event)
        elif event["thread"] == "sync_to_async":
            await sync_to_async(self.consume)(event)
        elif event["thread"] == "run_in_executor":
            await asyncio.get_running_loop().run_in_executor(None, self.consume, event)
        else:
            await self.consume_on_loop(event)

    async def consume_on_loop(self, event: dict[str, Any]) -> None:
        self.other_sessions = []
        for action, variant, name in event["steps"]:
            if action == "enqueue":
                self.write_record(job=name, id=await aqueue_json_publish(self.jobs, {"name": name}))
            elif action == "close the others":
                while self.other_sessions:
                    await self.other_sessions.pop().close()
            elif action == "another session reads":
                self.other_sessions.append(other_session := self.async_factory())
                await other_session.run_sync(READS[variant])
            elif action == "another session writes and rolls back":
                async with self.async_factory() as other_session:
                    await other_session.run_sync(_write_and_roll_back, variant, name)
            else:
                await self.sessions[event["session"]]().run_sync(self.run_step, action, variant, name)
        self.write_record(done=True)

    def run_step(self, session: Session, action: str, variant: str, name: str) -> None:
        """Runs one step on the event's own session."""
        if action == "look":
            previous_step, session.looked_at_by = getattr(session, "looked_at_by", None), name
            writes = session.scalars(select(Note.name).where(Note.state == "written")).all()
            self.write_record(seen={"earlier": previous_step, "info": session.info.get("tenant"), "writes": writes})
        elif action == "read":
            READS[variant](session)
        elif action == "write":
            WRITES[variant](session, name)
        elif action == "set info":
            session.info["tenant"] = name
        elif action == "commit":
            session.commit()
        elif action == "rollback":
            session.rollback()
        else:
            self.write_record(done=True)
            if variant == "a flush":
                session.add(Note(name="taken"))
                session.flush()
            raise DrawnError


def _write_and_roll_back(session: Session, variant: str, name: str) -> None:
    WRITES[variant](session, name)
    session.rollback()
