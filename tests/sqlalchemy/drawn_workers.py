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
    pass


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
    return app.dispose


class Application(logging.Handler):
    """As a logging handler, it records the warnings."""

    def __init__(self, application: str, url: URL, records: Path) -> None:
        super().__init__(logging.WARNING)
        self.records = records
        self.jobs: Queue[Any] = Queue("drawn")
        self.others: list[Any] = []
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
        self.note(warning=record.getMessage())

    def note(self, **record: Any) -> None:
        with self.records.open("a") as file:
            file.write(json.dumps(record) + "\n")

    def consume(self, event: dict[str, Any]) -> None:
        self.others = []
        for what, way, name in event["steps"]:
            if what == "enqueue":
                self.note(job=name, id=queue_json_publish(self.jobs, {"name": name}))
            elif what == "close the others":
                while self.others:
                    self.others.pop().close()
            elif what == "another session reads":
                self.others.append(other := Session(self.engine))
                READS[way](other)
            elif what == "another session writes and rolls back":
                with Session(self.engine) as other:
                    _write_and_roll_back(other, way, name)
            else:
                self.use(self.sessions[event["session"]](), what, way, name)
        self.note(done=True)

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
        self.others = []
        for what, way, name in event["steps"]:
            if what == "enqueue":
                self.note(job=name, id=await aqueue_json_publish(self.jobs, {"name": name}))
            elif what == "close the others":
                while self.others:
                    await self.others.pop().close()
            elif what == "another session reads":
                self.others.append(other := self.async_factory())
                await other.run_sync(READS[way])
            elif what == "another session writes and rolls back":
                async with self.async_factory() as other:
                    await other.run_sync(_write_and_roll_back, way, name)
            else:
                await self.sessions[event["session"]]().run_sync(self.use, what, way, name)
        self.note(done=True)

    def use(self, session: Session, what: str, way: str, name: str) -> None:
        if what == "look":
            earlier, session.looked_at_by = getattr(session, "looked_at_by", None), name
            writes = session.scalars(select(Note.name).where(Note.state == "written")).all()
            self.note(seen={"earlier": earlier, "info": session.info.get("tenant"), "writes": writes})
        elif what == "read":
            READS[way](session)
        elif what == "write":
            WRITES[way](session, name)
        elif what == "set info":
            session.info["tenant"] = name
        elif what == "commit":
            session.commit()
        elif what == "rollback":
            session.rollback()
        else:
            self.note(done=True)
            if way == "a flush":
                session.add(Note(name="taken"))
                session.flush()
            raise DrawnError


def _write_and_roll_back(session: Session, way: str, name: str) -> None:
    WRITES[way](session, name)
    session.rollback()
