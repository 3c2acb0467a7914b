"""Draws a request, builds its application and sends it, while the model follows what the application does.

Every list of steps is valid, because a step that is impossible at its place is skipped. So a failing request can be
made smaller by leaving steps out.
"""

import asyncio
import itertools
import logging
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, nullcontext
from contextvars import Context
from dataclasses import dataclass, replace
from random import Random
from typing import Any

import fastapi
import flask
import flask_sqlalchemy
import flask_sqlalchemy.session
from sqlalchemy import URL, event
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker
from sqlalchemy.orm import Session, scoped_session, sessionmaker
from starlette.applications import Starlette
from starlette.background import BackgroundTask
from starlette.exceptions import HTTPException
from starlette.middleware.base import BaseHTTPMiddleware
from starlette.requests import Request as ASGIRequest
from starlette.responses import Response, StreamingResponse
from werkzeug.exceptions import Conflict
from werkzeug.test import create_environ

from postroom import configure, job
from postroom.errors import PostroomError
from postroom.flask import init_app
from postroom.sqlalchemy import bind
from testbed.waiting import TIMEOUT
from tests.sqlalchemy.drawn_database import (
    READS,
    WRITES,
    Base,
    Note,
    Observer,
    async_engine,
    begin_on_sqlite,
    blocking_engine,
    connect_args,
)
from tests.sqlalchemy.drawn_model import Fate, Model, ModelSession

Step = tuple[str, str]
"""What is done, and in which way."""

SHORT_TIMEOUT = 0.1
"""Seconds that a publish or a write waits in a request with an outage."""


@dataclass(frozen=True)
class Request:
    framework: str
    is_async: bool
    session: str
    opened_in: str
    ended_by: str
    status: int
    endpoint: tuple[Step, ...]
    stream: tuple[Step, ...]
    background: tuple[Step, ...]
    asgi_version: str  # before 2.4, Starlette streams in a child task

    def __str__(self) -> str:
        version = f" (ASGI {self.asgi_version})" if self.stream and self.framework != "Flask" else ""
        return (
            f"{'async' if self.is_async else 'blocking'} {self.framework}{version}, {self.session} session, "
            f"opened in {self.opened_in}, ended by {self.ended_by}"
        )

    @property
    def has_outage(self) -> bool:
        return ("outage", "") in self.endpoint + self.stream + self.background

    def smaller(self) -> Iterator["Request"]:
        for part in ("background", "stream", "endpoint"):
            steps = getattr(self, part)
            if steps:
                yield replace(self, **{part: ()})
            for index, (what, way) in enumerate(steps):
                yield replace(self, **{part: steps[:index] + steps[index + 1 :]})
                if way != (plain := PLAIN.get(what, way)):
                    yield replace(self, **{part: (*steps[:index], (what, plain), *steps[index + 1 :])})
        simpler: dict[str, Any] = {"status": 202, "ended_by": "close", "asgi_version": "2.4"}
        if self.opened_in != "the app context":
            simpler["session"] = "plain"
        yield from (replace(self, **{name: value}) for name, value in simpler.items() if getattr(self, name) != value)


PLAIN = {"read": "select", "write": "add and flush", "enqueue": ""}
PLACES = {
    "FastAPI": ["a dependency"] * 4 + ["a function's dependency", "middleware", "http middleware", "the endpoint"],
    "Starlette": ["middleware", "middleware", "http middleware", "the endpoint"],
    "Flask": ["the app context"] * 4 + ["the endpoint"],
}
WEIGHTS = {"read": 5, "write": 4, "enqueue": 5, "savepoint": 1.5, "commit": 2, "rollback": 1.2, "fail": 0.6}


def draw_request(seed: int) -> Request:
    random = Random(seed)
    framework = random.choice(["FastAPI", "FastAPI", "Starlette", "Flask"])
    is_async, opened_in = framework != "Flask" and random.random() < 0.6, random.choice(PLACES[framework])
    session = random.choice(["plain"] * 3 + ["routing", "binds="] + ["scoped"] * (framework != "Flask"))
    ended_by = random.choice(["close", "close", "close", "begin()", "commit"])
    if opened_in == "the app context":
        session, ended_by = random.choice(["Flask-SQLAlchemy", "scoped"]), "close"
    enqueues = ["", "", "", "after_insert", "after_commit"] + ["gather", "wait_for", "to_thread"] * is_async
    if not is_async and opened_in.endswith("middleware") and ended_by != "close":
        enqueues = [""]  # it commits on the event loop, where a listener may not block
    ways = {"read": list(READS), "write": list(WRITES), "enqueue": enqueues, "fail": ["exception", "status 409"]}

    def steps(most: int) -> list[Step]:
        drawn = []
        for what in random.choices(list(WEIGHTS), list(WEIGHTS.values()), k=random.randint(0, most)):
            drawn.append((what, random.choice(ways.get(what, [""]))))
            if what == "savepoint":
                drawn += [*steps(2), (random.choice(["release", "roll back savepoint"]), "")]
        return drawn

    def enqueuing(most: int) -> list[Step]:
        drawn = steps(most)
        drawn.insert(random.randint(0, len(drawn)), ("enqueue", random.choice(enqueues)))
        return drawn

    endpoint, stream, background = enqueuing(4), [], []
    if opened_in != "http middleware":  # it closes the session while the stream and the tasks run
        if random.random() < 0.3:
            stream = [*steps(2), ("chunk", ""), *enqueuing(2)]
        if framework != "Flask" and random.random() < 0.35:
            background = enqueuing(2)
            if random.random() < 0.4:
                background = [("open", ""), *background, ("close", ""), *steps(1)]
    if random.random() < 0.08:
        part = random.choice([each for each in (endpoint, stream, background) if each])
        part.insert(random.randrange(len(part)), ("outage", ""))
    status, version = random.choice([202] * 7 + [400]), random.choice(["2.3", "2.4"])
    parts = tuple(endpoint), tuple(stream), tuple(background)
    return Request(framework, is_async, session, opened_in, ended_by, status, *parts, version)


class Site:
    """The engines, the event loop and the job that all requests of a test share."""

    def __init__(self, observer: Observer) -> None:
        self.observer = observer
        self.loop = asyncio.Runner()
        self.numbers = itertools.count()
        self.engines: dict[tuple[bool, bool, str], Any] = {}

        @job("drawn")
        def drawn(name: str) -> None: ...

        self.job = drawn

    def url(self, request: Request) -> URL:
        url, timeout = self.observer.url, SHORT_TIMEOUT if request.has_outage else TIMEOUT
        return url.set(query={"timeout": str(timeout)}) if url.get_backend_name() == "sqlite" else url

    def engine(self, request: Request, role: str) -> Any:
        url, key = self.url(request), (request.is_async, request.has_outage, role)
        if key not in self.engines:
            self.engines[key] = async_engine(url) if request.is_async else blocking_engine(url)
        return self.engines[key]

    def dispose(self) -> None:
        for (is_async, _, _), engine in self.engines.items():
            self.loop.run(engine.dispose()) if is_async else engine.dispose()

    def close(self) -> None:
        self.dispose()
        self.loop.close()

    def play(self, request: Request) -> tuple[list[str], list[str]]:
        """Returns the rules that this request breaks, and its history."""
        play = Play(self, request)
        Context().run(play.run)
        return play.model.problems, play.history


class DrawnError(Exception):
    pass


class Opened:
    """A session of the application, and its model."""

    def __init__(self, model: Model, session: Any, may_end_transaction: bool) -> None:
        self.model = ModelSession(model)
        self.session = session
        self.may_end_transaction = may_end_transaction
        self.savepoints: list[Any] = []
        self.after_commit: list[str] = []
        self.may_hold_lock = False
        self.used_in_background = False


class Play(logging.Handler):
    """One request. As a logging handler, it collects the warnings."""

    def __init__(self, site: Site, request: Request) -> None:
        super().__init__(logging.WARNING)
        self.site, self.request, self.observer = site, request, site.observer
        self.model = Model()
        self.history: list[str] = []
        self.warnings: list[str] = []
        self.ids: dict[str, str] = {}
        self.sessions: list[Opened] = []
        self.errors: list[BaseException] = []
        self.factory: Any = None
        self.scoped: Any = None
        self.status = 0
        self.in_stream = self.in_background = self.in_outage = False
        self.at_end = ExitStack()
        number = itertools.count(1)
        self.prefix = f"d{next(site.numbers)}:"
        self.endpoint, self.stream, self.background = (
            [(what, way, f"{self.prefix}{next(number)}") for what, way in steps]
            for steps in (request.endpoint, request.stream, request.background)
        )
        self.stream += [("chunk", "", "")] * bool(self.stream)

    def emit(self, record: logging.LogRecord) -> None:
        self.warnings.append(record.getMessage())

    def run(self) -> None:
        self.observer.reset()
        for what, way, name in self.endpoint + self.stream + self.background:
            if what == "write":
                self.observer.prepare(way, name)
        if self.request.has_outage:
            configure(broker=self.observer.broker, publish_timeout=SHORT_TIMEOUT)
        logging.getLogger("postroom").addHandler(self)
        try:
            with self.at_end:
                if self.request.framework == "Flask":
                    self.send_to_wsgi(self.flask_app())
                else:
                    self.site.loop.run(self.send_to_asgi(self.asgi_app()), context=Context())
        except Exception as error:  # noqa: BLE001
            self.errors.append(error)
        finally:
            logging.getLogger("postroom").removeHandler(self)
        if self.request.has_outage:
            self.site.dispose()
            self.observer.recover()
        self.judge()

    def judge(self) -> None:
        unexpected = [error for error in self.errors if not isinstance(error, DrawnError)]
        if unexpected and not self.request.has_outage:
            self.model.problems.insert(0, f"the request fails with {unexpected[0]!r:.300}")
        self.observer.settle()
        warned = {name for name, its in self.ids.items() if any(its in line for line in self.warnings)}
        excused = self.request.has_outage and bool(unexpected or self.status >= 500)
        self.model.expect_at_end(self.observer.stored(), warned, excused=excused)
        self.model.problems = [each.replace(self.prefix, "#") for each in self.model.problems]
        self.history = [each.replace(self.prefix, "#") for each in self.history]

    # The client

    async def send_to_asgi(self, app: Any) -> None:
        async def receive() -> None:
            await asyncio.Event().wait()

        async def send(message: dict[str, Any]) -> None:
            if message["type"] == "http.response.start":
                self.client_gets(message["status"])
            elif message.get("body") == b"chunk":
                self.client_gets(None)

        asgi = {"version": "3.0", "spec_version": self.request.asgi_version}
        request = {"type": "http", "asgi": asgi, "method": "GET", "path": "/", "query_string": b"", "headers": []}
        await app(request, receive, send)

    def send_to_wsgi(self, app: Any) -> None:
        """A WSGI server sends the status with the first chunk."""
        statuses = []
        body = app(create_environ(), lambda status, *_: statuses.append(int(status[:3])))
        try:
            for chunk in body:
                if not self.status:
                    self.client_gets(statuses[-1])
                if chunk == b"chunk":
                    self.client_gets(None)
            if not self.status:
                self.client_gets(statuses[-1])
        finally:
            getattr(body, "close", bool)()

    def client_gets(self, status: int | None) -> None:
        stored = self.observer.stored()
        self.status = status or self.status
        self.history.append(f"CLIENT GETS {status or 'a chunk'}")
        if self.request.has_outage and self.status >= 400:
            return
        for opened in self.sessions:
            opened.model.respond()
        when = "when the response starts" if status else "when a chunk is sent"
        self.model.expect_durable(stored, "R2", when + " during an outage" * self.in_outage)
        self.settle()

    def answering(self) -> None:
        """An outage may fail the response after some of its jobs are stored, and then nothing can take those back."""
        for opened in self.sessions:
            if self.request.has_outage:
                opened.model.respond()

    # The applications

    def asgi_app(self) -> Any:
        request = self.request
        source = self.make_factory()
        session_in_endpoint = request.opened_in == "the endpoint"

        def endpoint() -> Response:
            with self.opening() if session_in_endpoint else nullcontext():
                self.take(self.endpoint)
            return response(self.chunks(), background)

        async def async_endpoint() -> Response:
            async with self.async_opening() if session_in_endpoint else nullcontext():
                await self.async_take(self.endpoint)
            return response(self.async_chunks(), async_background)

        def response(chunks: Any, task: Any) -> Response:
            self.answering()
            after = BackgroundTask(task) if self.background else None
            if self.stream:
                return StreamingResponse(chunks, request.status, background=after)
            return Response("done", request.status, background=after)

        def background() -> None:
            self.begin_background()
            self.take(self.background)

        async def async_background() -> None:
            self.begin_background()
            await self.async_take(self.background)

        def route(request: ASGIRequest) -> Response:
            return endpoint()

        async def async_route(request: ASGIRequest) -> Response:
            return await async_endpoint()

        def dependency() -> Iterator[Any]:
            with self.opening() as session:
                yield session

        async def async_dependency() -> AsyncIterator[Any]:
            async with self.async_opening() as session:
                yield session

        async def around(state: Any, call: Any) -> Any:
            if request.is_async:
                async with self.async_opening() as state.db:
                    return await call()
            with self.opening() as state.db:
                return await call()

        def middleware(app: Any) -> Any:
            return lambda scope, *channel: around(ASGIRequest(scope).state, lambda: app(scope, *channel))

        if request.framework == "FastAPI":
            app = fastapi.FastAPI(openapi_url=None)
            scope = {"a dependency": "request", "a function's dependency": "function"}.get(request.opened_in)
            needs = [fastapi.Depends(async_dependency if request.is_async else dependency, scope=scope)]
            app.get("/", dependencies=needs if scope else [])(async_route if request.is_async else route)
        else:
            app = Starlette()
            app.add_route("/", async_route if request.is_async else route)
        if request.opened_in == "middleware":
            app.add_middleware(middleware)
        elif request.opened_in == "http middleware":
            app.add_middleware(BaseHTTPMiddleware, dispatch=lambda its, call: around(its.state, lambda: call(its)))
        bind(source, app=app)
        return app

    def flask_app(self) -> flask.Flask:
        request, app = self.request, flask.Flask(__name__)
        in_context = request.opened_in == "the app context"
        app.log_exception = lambda info: self.errors.append(info[1])
        if request.session == "Flask-SQLAlchemy":
            url = app.config["SQLALCHEMY_DATABASE_URI"] = self.site.url(request)
            app.config["SQLALCHEMY_ENGINE_OPTIONS"] = {"connect_args": connect_args(url)}
            options = {"class_": self.watched(flask_sqlalchemy.session.Session)}
            db = flask_sqlalchemy.SQLAlchemy(app, session_options=options)
            with app.app_context():
                begin_on_sqlite(db.engine)
                self.at_end.callback(db.engine.dispose)
            self.scoped = db.session
            init_app(app)
        else:
            init_app(app)
            bind(self.make_factory(), app=app)
        statuses = []

        def chunks() -> Iterator[bytes]:
            if in_context and not self.sessions:  # Flask has ended the view's session
                self.sessions.append(Opened(self.model, self.scoped, may_end_transaction=True))
                statuses.clear()
            yield from self.chunks()

        @app.get("/")
        def view() -> Any:
            if in_context:
                self.sessions.append(Opened(self.model, self.scoped, may_end_transaction=True))
            with nullcontext() if in_context else self.opening():
                self.take(self.endpoint)
            if request.status >= 400:
                return "refused", request.status
            self.answering()
            return flask.stream_with_context(chunks()) if self.stream else "done", request.status

        @app.after_request
        def note_status(response: Any) -> Any:
            statuses.append(response.status_code)
            return response

        @app.teardown_appcontext
        def remove_session(error: BaseException | None) -> None:
            if self.sessions:
                self.closing(failed=error is not None or any(status >= 400 for status in statuses))
            if request.session == "scoped":
                self.scoped.remove()

        return app

    # Sessions

    def make_factory(self) -> Any:
        """Returns what the application passes to ``bind``."""
        request = self.request
        primary, replica = (self.site.engine(request, role) for role in ("primary", "replica"))

        class Routing(Session):
            def get_bind(self, mapper: Any = None, *, clause: Any = None, bind: Any = None, **_: Any) -> Any:
                engine = primary if self._flushing or getattr(clause, "is_dml", False) else replica
                return bind or getattr(engine, "sync_engine", engine)

        kind = self.watched(Routing if request.session == "routing" else Session)
        options = {"routing": {}, "binds=": {"binds": {Base: primary}}}.get(request.session, {"bind": primary})
        if request.is_async:
            self.factory = async_sessionmaker(sync_session_class=kind, **options)
        else:
            self.factory = sessionmaker(class_=kind, **options)
        if request.session != "scoped":
            return self.factory if request.session == "plain" else primary
        if request.framework == "Flask":
            self.scoped = scoped_session(self.factory)
        elif not request.is_async:
            self.scoped = scoped_session(self.factory, lambda: "this request")
        elif request.stream or request.opened_in == "http middleware":
            self.scoped = async_scoped_session(self.factory, lambda: "this request")
        else:
            self.scoped = async_scoped_session(self.factory, asyncio.current_task)
        return self.scoped

    def watched(self, base: type[Session]) -> type[Session]:
        kind = type("Watched", (base,), {})
        event.listen(kind, "after_commit", self.committed, insert=True)
        return kind

    @contextmanager
    def opening(self) -> Iterator[Any]:
        ended_by = self.request.ended_by
        session = (self.scoped or self.factory)()
        self.sessions.append(opened := Opened(self.model, session, may_end_transaction=ended_by != "begin()"))
        try:
            with nullcontext() if self.scoped else session, self.ending(opened):
                with session.begin() if ended_by == "begin()" else nullcontext():
                    yield session
                if ended_by == "commit":
                    session.commit()
        finally:
            if self.scoped:
                self.scoped.remove()

    @asynccontextmanager
    async def async_opening(self) -> AsyncIterator[Any]:
        ended_by = self.request.ended_by
        session = (self.scoped or self.factory)()
        self.sessions.append(opened := Opened(self.model, session, may_end_transaction=ended_by != "begin()"))
        try:
            async with nullcontext() if self.scoped else session:
                with self.ending(opened):
                    async with session.begin() if ended_by == "begin()" else nullcontext():
                        yield session
                    if ended_by == "commit":
                        await session.commit()
        finally:
            if self.scoped:
                await self.scoped.remove()

    @contextmanager
    def ending(self, opened: Opened) -> Iterator[None]:
        try:
            yield
        except BaseException:
            if not opened.may_end_transaction:
                opened.model.roll_back()
            self.closing(failed=True)
            raise
        self.closing(failed=False)

    def closing(self, failed: bool) -> None:
        self.history.append("close after a failure" if failed else "close")
        self.sessions.pop().model.close(failed=failed)

    def committed(self, session: Session) -> None:
        if not session.in_nested_transaction():
            self.history.append("commit")
            opened = self.sessions[-1]
            opened.model.commit()
            opened.savepoints, opened.may_hold_lock = [], False
            while opened.after_commit:
                self.enqueue(opened.after_commit.pop(), "in after_commit", joins=False)

    # Steps

    def chunks(self) -> Iterator[bytes]:
        self.in_stream = True
        for step in self.stream:
            if step[0] == "chunk":
                self.answering()
                yield b"chunk"
            else:
                self.take([step])

    async def async_chunks(self) -> AsyncIterator[bytes]:
        self.in_stream = True
        for step in self.stream:
            if step[0] == "chunk":
                self.answering()
                yield b"chunk"
            else:
                await self.async_take([step])

    def begin_background(self) -> None:
        self.history.append("BACKGROUND")
        self.in_background = True

    def take(self, steps: list[tuple[str, str, str]]) -> None:
        with ExitStack() as own:
            for what, way, name in self.possible(steps):
                if what == "open":
                    own.enter_context(self.own_session(own.enter_context(self.factory())))
                elif what == "close":
                    own.close()
                elif what == "enqueue" and not way:
                    self.enqueue(name)
                else:
                    session = self.sessions[-1].session
                    self.use(session() if session is self.scoped else session, what, way, name)

    async def async_take(self, steps: list[tuple[str, str, str]]) -> None:
        enqueue = self.site.job.aenqueue
        async with AsyncExitStack() as own:
            for what, way, name in self.possible(steps):
                if what == "open":
                    own.enter_context(self.own_session(await own.enter_async_context(self.factory())))
                elif what == "close":
                    await own.aclose()
                elif what != "enqueue" or way.startswith("after_"):
                    await self.sessions[-1].session.run_sync(self.use, what, way, name)
                elif way == "gather":
                    names = [f"{name}a", f"{name}b"]
                    for each, its in zip(names, await asyncio.gather(*map(enqueue, names)), strict=True):
                        self.enqueued(each, its, "through gather")
                elif way == "wait_for":
                    self.enqueued(name, await asyncio.wait_for(enqueue(name), TIMEOUT), "through wait_for")
                elif way == "to_thread":
                    self.enqueued(name, await asyncio.to_thread(self.site.job.enqueue, name), "through to_thread")
                else:
                    self.enqueued(name, await enqueue(name))

    def possible(self, steps: list[tuple[str, str, str]]) -> Iterator[tuple[str, str, str]]:
        """Skips the steps that are impossible at their place, and takes those that need no session and no job."""
        before = len(self.sessions)
        for what, way, name in steps:
            self.settle()
            opened = self.sessions[-1] if self.sessions else None
            if what == "outage":
                self.history.append("OUTAGE")
                self.at_end.enter_context(self.observer.outage())
                self.in_outage = True
            elif what == "fail":
                self.history.append(f"raise {way}")
                if way == "exception" or steps is not self.endpoint:
                    raise DrawnError
                raise Conflict() if self.request.framework == "Flask" else HTTPException(409)
            elif what == "open":
                if opened is None or not (opened.may_hold_lock or opened.used_in_background):
                    yield what, way, name
            elif what == "close":
                if len(self.sessions) == before:  # the task has opened none
                    continue
                yield what, way, name
                if not self.in_outage:
                    self.model.expect_durable(self.observer.stored(), "R4", "when the task has closed its session")
            elif what == "enqueue" and not way.startswith("after_"):
                yield what, way, name
            elif opened is None:
                continue
            elif what in ("commit", "rollback"):
                if opened.may_end_transaction:
                    yield what, way, name
            elif opened.savepoints or what not in ("release", "roll back savepoint"):
                yield what, way, name

    def settle(self) -> None:
        if not self.in_outage and not any(opened.may_hold_lock for opened in self.sessions):
            self.observer.settle()

    @contextmanager
    def own_session(self, session: Any) -> Iterator[None]:
        self.history.append("open a session")
        self.sessions.append(opened := Opened(self.model, session, may_end_transaction=True))
        opened.used_in_background = True
        with self.ending(opened):
            yield

    def use(self, session: Session, what: str, way: str, name: str) -> None:
        opened = self.sessions[-1]
        if way != "after_commit":
            opened.used_in_background |= self.in_background
        if what == "read":
            self.history.append(f"read by {way}")
            READS[way](session)
            opened.may_hold_lock |= way == "FOR UPDATE"
        elif what == "write":
            self.history.append(f"write {name} by {way}")
            opened.may_hold_lock = True
            WRITES[way](session, name)
            opened.model.write(name)
        elif way == "after_insert":
            self.history.append(f"write {name} by add")
            opened.may_hold_lock = True
            session.add(note := Note(name=name))
            note.after_insert = lambda: self.enqueue(name, "in after_insert")
            opened.model.write(name)
        elif way == "after_commit":
            opened.after_commit.append(name)
        elif what == "commit":
            session.commit()
        elif what == "rollback":
            self.history.append(what)
            opened.model.roll_back()
            opened.savepoints, opened.may_hold_lock = [], False
            session.rollback()
        elif what == "savepoint":
            opened.model.is_begun_by_stream |= self.in_stream and not session.in_transaction()
            opened.savepoints.append(session.begin_nested())
            self.history.append(what)
            opened.model.begin_savepoint()
        elif what == "release":
            opened.savepoints.pop().commit()
            self.history.append(what)
            opened.model.release_savepoint()
        else:
            self.history.append(what)
            opened.model.roll_back_savepoint()
            opened.savepoints.pop().rollback()

    def enqueue(self, name: str, how: str = "", joins: bool = True) -> None:
        try:
            event_id = self.site.job.enqueue(name)
        except PostroomError:
            self.history.append(f"enqueue {name} {how}".strip() + " raises")
            raise
        self.enqueued(name, event_id, how, joins=joins)

    def enqueued(self, name: str, event_id: str, how: str = "", joins: bool = True) -> None:
        self.history.append(f"enqueue {name} {how}".strip())
        self.ids[name] = event_id
        opened = self.sessions[-1] if self.sessions and joins else None
        if opened and (not self.in_background or opened.model.writes or opened.used_in_background):
            opened.model.enqueue(name)
            return
        self.model.fates[name] = Fate.PUBLISHED
        if self.in_background and joins and not self.observer.stored().jobs[name]:
            self.model.problems.append(f"R4: a job is not durable when its enqueue returns ({name})")


@event.listens_for(Note, "after_insert")
def _after_insert(mapper: Any, connection: Any, note: Note) -> None:
    getattr(note, "after_insert", bool)()
