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
from tests.sqlalchemy.drawn_model import JobState, Model, ModelSession

Step = tuple[str, str]
"""An action and its variant, such as ``("write", "bulk")``."""

SHORT_TIMEOUT = 0.1
"""Seconds that a publish or a write waits in a request with an outage."""


@dataclass(frozen=True)
class Request:
    """Describes how an application manages its session, and the steps that it runs for one request."""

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

    def smaller(self) -> Iterator[Request]:
        """Yields simpler versions of this request, for shrinking a failure."""
        for part in ("background", "stream", "endpoint"):
            steps = getattr(self, part)
            if steps:
                yield replace(self, **{part: ()})
            for index, (action, variant) in enumerate(steps):
                yield replace(self, **{part: steps[:index] + steps[index + 1 :]})
                if variant != (simplest_variant := SIMPLEST_VARIANTS.get(action, variant)):
                    yield replace(self, **{part: (*steps[:index], (action, simplest_variant), *steps[index + 1 :])})
        simplest_values: dict[str, Any] = {"status": 202, "ended_by": "close", "asgi_version": "2.4"}
        if self.opened_in != "the app context":
            simplest_values["session"] = "plain"
        yield from (
            replace(self, **{name: value}) for name, value in simplest_values.items() if getattr(self, name) != value
        )


SIMPLEST_VARIANTS = {"read": "select", "write": "add and flush", "enqueue": ""}
PLACES = {
    "FastAPI": ["a dependency"] * 4 + ["a function's dependency", "middleware", "http middleware", "the endpoint"],
    "Starlette": ["middleware", "middleware", "http middleware", "the endpoint"],
    "Flask": ["the app context"] * 4 + ["the endpoint"],
}
WEIGHTS = {"read": 5, "write": 4, "enqueue": 5, "savepoint": 1.5, "commit": 2, "rollback": 1.2, "fail": 0.6}


def draw_request(seed: int) -> Request:
    """Returns a random request, which is always the same for a seed."""
    random = Random(seed)
    framework = random.choice(["FastAPI", "FastAPI", "Starlette", "Flask"])
    is_async, opened_in = framework != "Flask" and random.random() < 0.6, random.choice(PLACES[framework])
    session = random.choice(["plain"] * 3 + ["routing", "binds="] + ["scoped"] * (framework != "Flask"))
    ended_by = random.choice(["close", "close", "close", "begin()", "commit"])
    if opened_in == "the app context":
        session, ended_by = random.choice(["Flask-SQLAlchemy", "scoped"]), "close"
    enqueue_variants = ["", "", "", "after_insert", "after_commit"] + ["gather", "wait_for", "to_thread"] * is_async
    if not is_async and opened_in.endswith("middleware") and ended_by != "close":
        enqueue_variants = [""]  # it commits on the event loop, where a listener may not block
    variants = {
        "read": list(READS),
        "write": list(WRITES),
        "enqueue": enqueue_variants,
        "fail": ["exception", "status 409"],
    }

    def draw_steps(max_steps: int) -> list[Step]:
        steps = []
        for action in random.choices(list(WEIGHTS), list(WEIGHTS.values()), k=random.randint(0, max_steps)):
            steps.append((action, random.choice(variants.get(action, [""]))))
            if action == "savepoint":
                steps += [*draw_steps(2), (random.choice(["release", "roll back savepoint"]), "")]
        return steps

    def draw_steps_with_enqueue(max_steps: int) -> list[Step]:
        steps = draw_steps(max_steps)
        steps.insert(random.randint(0, len(steps)), ("enqueue", random.choice(enqueue_variants)))
        return steps

    endpoint, stream, background = draw_steps_with_enqueue(4), [], []
    if opened_in != "http middleware":  # it closes the session while the stream and the tasks run
        if random.random() < 0.3:
            stream = [*draw_steps(2), ("chunk", ""), *draw_steps_with_enqueue(2)]
        if framework != "Flask" and random.random() < 0.35:
            background = draw_steps_with_enqueue(2)
            if random.random() < 0.4:
                background = [("open", ""), *background, ("close", ""), *draw_steps(1)]
    if random.random() < 0.08:
        part = random.choice([steps for steps in (endpoint, stream, background) if steps])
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
            if is_async:
                self.loop.run(engine.dispose())
            else:
                engine.dispose()

    def close(self) -> None:
        self.dispose()
        self.loop.close()

    def play(self, request: Request) -> tuple[list[str], list[str]]:
        """Returns the rules that this request breaks, and its history."""
        runner = RequestRunner(self, request)
        Context().run(runner.run)
        return runner.model.problems, runner.history


class DrawnError(Exception):
    """The failure that a ``fail`` step raises on purpose."""


class TrackedSession:
    """A session of the application, and its model."""

    def __init__(self, model: Model, session: Any, *, may_end_transaction: bool) -> None:
        self.model = ModelSession(model)
        self.session = session
        self.may_end_transaction = may_end_transaction
        self.savepoints: list[Any] = []
        self.after_commit: list[str] = []
        self.may_hold_lock = False
        self.used_in_background = False


class RequestRunner(logging.Handler):
    """Runs one request and updates the model. It is also a logging handler, which collects Postroom's warnings."""

    def __init__(self, site: Site, request: Request) -> None:
        super().__init__(logging.WARNING)
        self.site, self.request, self.observer = site, request, site.observer
        self.model = Model()
        self.history: list[str] = []
        self.warnings: list[str] = []
        self.ids: dict[str, str] = {}
        self.sessions: list[TrackedSession] = []
        self.errors: list[BaseException] = []
        self.factory: Any = None
        self.scoped: Any = None
        self.status = 0
        self.in_stream = self.in_background = self.in_outage = False
        self.cleanups = ExitStack()
        number = itertools.count(1)
        self.prefix = f"d{next(site.numbers)}:"
        self.endpoint, self.stream, self.background = (
            [(action, variant, f"{self.prefix}{next(number)}") for action, variant in steps]
            for steps in (request.endpoint, request.stream, request.background)
        )
        if self.stream:
            self.stream.append(("chunk", "", ""))

    def emit(self, record: logging.LogRecord) -> None:
        self.warnings.append(record.getMessage())

    def run(self) -> None:
        self.observer.reset()
        for action, variant, name in self.endpoint + self.stream + self.background:
            if action == "write":
                self.observer.prepare(variant, name)
        if self.request.has_outage:
            configure(broker=self.observer.broker, publish_timeout=SHORT_TIMEOUT)
        logging.getLogger("postroom").addHandler(self)
        try:
            with self.cleanups:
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
        self.check_final_state()

    def check_final_state(self) -> None:
        """Compares the stored jobs and writes with the model after the request has ended."""
        unexpected_errors = [error for error in self.errors if not isinstance(error, DrawnError)]
        if unexpected_errors and not self.request.has_outage:
            self.model.problems.insert(0, f"the request fails with {unexpected_errors[0]!r:.300}")
        self.observer.settle()
        warned_jobs = {name for name, event_id in self.ids.items() if any(event_id in line for line in self.warnings)}
        excused = self.request.has_outage and bool(unexpected_errors or self.status >= 500)
        self.model.expect_at_end(self.observer.stored(), warned_jobs, excused=excused)
        self.model.problems = [line.replace(self.prefix, "#") for line in self.model.problems]
        self.history = [line.replace(self.prefix, "#") for line in self.history]

    # The client

    async def send_to_asgi(self, app: Any) -> None:
        async def receive() -> None:
            await asyncio.Event().wait()

        async def send(message: dict[str, Any]) -> None:
            if message["type"] == "http.response.start":
                self.on_client_receive(message["status"])
            elif message.get("body") == b"chunk":
                self.on_client_receive(None)

        asgi = {"version": "3.0", "spec_version": self.request.asgi_version}
        request = {"type": "http", "asgi": asgi, "method": "GET", "path": "/", "query_string": b"", "headers": []}
        await app(request, receive, send)

    def send_to_wsgi(self, app: Any) -> None:
        """Calls the application like a WSGI server, which sends the status with the first chunk."""
        statuses = []
        body = app(create_environ(), lambda status, *_: statuses.append(int(status[:3])))
        try:
            for chunk in body:
                if not self.status:
                    self.on_client_receive(statuses[-1])
                if chunk == b"chunk":
                    self.on_client_receive(None)
            if not self.status:
                self.on_client_receive(statuses[-1])
        finally:
            if hasattr(body, "close"):
                body.close()

    def on_client_receive(self, status: int | None) -> None:
        """Checks R2 when the client receives the status, or a chunk if ``status`` is None."""
        stored = self.observer.stored()
        self.status = status or self.status
        self.history.append(f"CLIENT GETS {status or 'a chunk'}")
        if self.request.has_outage and self.status >= 400:
            return
        for tracked_session in self.sessions:
            tracked_session.model.respond()
        moment = "when the response starts" if status else "when a chunk is sent"
        if self.in_outage:
            moment += " during an outage"
        self.model.expect_durable(stored, "R2", moment)
        self.settle()

    def before_send(self) -> None:
        """Applies R2 early in a request with an outage, whose response may fail after some jobs are stored."""
        for tracked_session in self.sessions:
            if self.request.has_outage:
                tracked_session.model.respond()

    # The applications

    def asgi_app(self) -> Any:
        request = self.request
        source = self.make_factory()
        session_in_endpoint = request.opened_in == "the endpoint"

        def endpoint() -> Response:
            with self.open_session() if session_in_endpoint else nullcontext():
                self.run_steps(self.endpoint)
            return response(self.chunks(), background)

        async def async_endpoint() -> Response:
            async with self.async_open_session() if session_in_endpoint else nullcontext():
                await self.async_run_steps(self.endpoint)
            return response(self.async_chunks(), async_background)

        def response(chunks: Any, task: Any) -> Response:
            self.before_send()
            background_task = BackgroundTask(task) if self.background else None
            if self.stream:
                return StreamingResponse(chunks, request.status, background=background_task)
            return Response("done", request.status, background=background_task)

        def background() -> None:
            self.begin_background()
            self.run_steps(self.background)

        async def async_background() -> None:
            self.begin_background()
            await self.async_run_steps(self.background)

        def route(request: ASGIRequest) -> Response:
            return endpoint()

        async def async_route(request: ASGIRequest) -> Response:
            return await async_endpoint()

        def dependency() -> Iterator[Any]:
            with self.open_session() as session:
                yield session

        async def async_dependency() -> AsyncIterator[Any]:
            async with self.async_open_session() as session:
                yield session

        async def call_in_session(state: Any, call: Any) -> Any:
            if request.is_async:
                async with self.async_open_session() as state.db:
                    return await call()
            with self.open_session() as state.db:
                return await call()

        def middleware(app: Any) -> Any:
            return lambda scope, *channel: call_in_session(ASGIRequest(scope).state, lambda: app(scope, *channel))

        if request.framework == "FastAPI":
            app = fastapi.FastAPI(openapi_url=None)
            scope = {"a dependency": "request", "a function's dependency": "function"}.get(request.opened_in)
            dependencies = [fastapi.Depends(async_dependency if request.is_async else dependency, scope=scope)]
            app.get("/", dependencies=dependencies if scope else [])(async_route if request.is_async else route)
        else:
            app = Starlette()
            app.add_route("/", async_route if request.is_async else route)
        if request.opened_in == "middleware":
            app.add_middleware(middleware)
        elif request.opened_in == "http middleware":
            app.add_middleware(
                BaseHTTPMiddleware,
                dispatch=lambda http_request, call: call_in_session(http_request.state, lambda: call(http_request)),
            )
        bind(source, app=app)
        return app

    def flask_app(self) -> flask.Flask:
        request, app = self.request, flask.Flask(__name__)
        in_context = request.opened_in == "the app context"
        app.log_exception = lambda info: self.errors.append(info[1])
        if request.session == "Flask-SQLAlchemy":
            url = app.config["SQLALCHEMY_DATABASE_URI"] = self.site.url(request)
            app.config["SQLALCHEMY_ENGINE_OPTIONS"] = {"connect_args": connect_args(url)}
            options = {"class_": self.make_session_class(flask_sqlalchemy.session.Session)}
            db = flask_sqlalchemy.SQLAlchemy(app, session_options=options)
            with app.app_context():
                begin_on_sqlite(db.engine)
                self.cleanups.callback(db.engine.dispose)
            self.scoped = db.session
            init_app(app)
        else:
            init_app(app)
            bind(self.make_factory(), app=app)
        statuses = []

        def chunks() -> Iterator[bytes]:
            if in_context and not self.sessions:  # Flask has ended the view's session
                self.sessions.append(TrackedSession(self.model, self.scoped, may_end_transaction=True))
                statuses.clear()
            yield from self.chunks()

        @app.get("/")
        def view() -> Any:
            if in_context:
                self.sessions.append(TrackedSession(self.model, self.scoped, may_end_transaction=True))
            with nullcontext() if in_context else self.open_session():
                self.run_steps(self.endpoint)
            if request.status >= 400:
                return "refused", request.status
            self.before_send()
            return flask.stream_with_context(chunks()) if self.stream else "done", request.status

        @app.after_request
        def note_status(response: Any) -> Any:
            statuses.append(response.status_code)
            return response

        @app.teardown_appcontext
        def remove_session(error: BaseException | None) -> None:
            if self.sessions:
                self.record_close(failed=error is not None or any(status >= 400 for status in statuses))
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

        session_class = self.make_session_class(Routing if request.session == "routing" else Session)
        options = {"routing": {}, "binds=": {"binds": {Base: primary}}}.get(request.session, {"bind": primary})
        if request.is_async:
            self.factory = async_sessionmaker(sync_session_class=session_class, **options)
        else:
            self.factory = sessionmaker(class_=session_class, **options)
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

    def make_session_class(self, base: type[Session]) -> type[Session]:
        """Returns a subclass of the session class that reports its commits to the model."""
        session_class = type("Watched", (base,), {})
        event.listen(session_class, "after_commit", self.record_commit, insert=True)
        return session_class

    @contextmanager
    def open_session(self) -> Iterator[Any]:
        """Yields the request's session, and ends it as ``request.ended_by`` specifies."""
        ended_by = self.request.ended_by
        session = (self.scoped or self.factory)()
        self.sessions.append(
            tracked_session := TrackedSession(self.model, session, may_end_transaction=ended_by != "begin()")
        )
        try:
            with nullcontext() if self.scoped else session, self.track_close(tracked_session):
                with session.begin() if ended_by == "begin()" else nullcontext():
                    yield session
                if ended_by == "commit":
                    session.commit()
        finally:
            if self.scoped:
                self.scoped.remove()

    @asynccontextmanager
    async def async_open_session(self) -> AsyncIterator[Any]:
        ended_by = self.request.ended_by
        session = (self.scoped or self.factory)()
        self.sessions.append(
            tracked_session := TrackedSession(self.model, session, may_end_transaction=ended_by != "begin()")
        )
        try:
            async with nullcontext() if self.scoped else session:
                with self.track_close(tracked_session):
                    async with session.begin() if ended_by == "begin()" else nullcontext():
                        yield session
                    if ended_by == "commit":
                        await session.commit()
        finally:
            if self.scoped:
                await self.scoped.remove()

    @contextmanager
    def track_close(self, tracked_session: TrackedSession) -> Iterator[None]:
        """Closes the session's model when the block ends."""
        try:
            yield
        except BaseException:
            if not tracked_session.may_end_transaction:
                tracked_session.model.roll_back()
            self.record_close(failed=True)
            raise
        self.record_close(failed=False)

    def record_close(self, *, failed: bool) -> None:
        self.history.append("close after a failure" if failed else "close")
        self.sessions.pop().model.close()

    def record_commit(self, session: Session) -> None:
        if not session.in_nested_transaction():
            self.history.append("commit")
            tracked_session = self.sessions[-1]
            tracked_session.model.commit()
            tracked_session.savepoints, tracked_session.may_hold_lock = [], False
            while tracked_session.after_commit:
                self.enqueue(tracked_session.after_commit.pop(), "in after_commit", joins=False)

    # Steps

    def chunks(self) -> Iterator[bytes]:
        self.in_stream = True
        for step in self.stream:
            if step[0] == "chunk":
                self.before_send()
                yield b"chunk"
            else:
                self.run_steps([step])

    async def async_chunks(self) -> AsyncIterator[bytes]:
        self.in_stream = True
        for step in self.stream:
            if step[0] == "chunk":
                self.before_send()
                yield b"chunk"
            else:
                await self.async_run_steps([step])

    def begin_background(self) -> None:
        self.history.append("BACKGROUND")
        self.in_background = True

    def run_steps(self, steps: list[tuple[str, str, str]]) -> None:
        with ExitStack() as stack:
            for action, variant, name in self.possible_steps(steps):
                if action == "open":
                    stack.enter_context(self.track_task_session(stack.enter_context(self.factory())))
                elif action == "close":
                    stack.close()
                elif action == "enqueue" and not variant:
                    self.enqueue(name)
                else:
                    session = self.sessions[-1].session
                    self.run_step(session() if session is self.scoped else session, action, variant, name)

    async def async_run_steps(self, steps: list[tuple[str, str, str]]) -> None:
        enqueue = self.site.job.aenqueue
        async with AsyncExitStack() as stack:
            for action, variant, name in self.possible_steps(steps):
                if action == "open":
                    stack.enter_context(self.track_task_session(await stack.enter_async_context(self.factory())))
                elif action == "close":
                    await stack.aclose()
                elif action != "enqueue" or variant.startswith("after_"):
                    await self.sessions[-1].session.run_sync(self.run_step, action, variant, name)
                elif variant == "gather":
                    names = [f"{name}a", f"{name}b"]
                    for job_name, event_id in zip(names, await asyncio.gather(*map(enqueue, names)), strict=True):
                        self.record_enqueue(job_name, event_id, "through gather")
                elif variant == "wait_for":
                    self.record_enqueue(name, await asyncio.wait_for(enqueue(name), TIMEOUT), "through wait_for")
                elif variant == "to_thread":
                    self.record_enqueue(
                        name, await asyncio.to_thread(self.site.job.enqueue, name), "through to_thread"
                    )
                else:
                    self.record_enqueue(name, await enqueue(name))

    def possible_steps(self, steps: list[tuple[str, str, str]]) -> Iterator[tuple[str, str, str]]:
        """Yields the steps that are possible in the current state. It runs ``outage`` and ``fail`` steps itself."""
        session_count = len(self.sessions)
        for action, variant, name in steps:
            self.settle()
            tracked_session = self.sessions[-1] if self.sessions else None
            if action == "outage":
                self.history.append("OUTAGE")
                self.cleanups.enter_context(self.observer.outage())
                self.in_outage = True
            elif action == "fail":
                self.history.append(f"raise {variant}")
                if variant == "exception" or steps is not self.endpoint:
                    raise DrawnError
                raise Conflict() if self.request.framework == "Flask" else HTTPException(409)
            elif action == "open":
                if tracked_session is None or not (
                    tracked_session.may_hold_lock or tracked_session.used_in_background
                ):
                    yield action, variant, name
            elif action == "close":
                if len(self.sessions) == session_count:  # the task has opened none
                    continue
                yield action, variant, name
                if not self.in_outage:
                    self.model.expect_durable(self.observer.stored(), "R4", "when the task has closed its session")
            elif action == "enqueue" and not variant.startswith("after_"):
                yield action, variant, name
            elif tracked_session is None:
                continue
            elif action in ("commit", "rollback"):
                if tracked_session.may_end_transaction:
                    yield action, variant, name
            elif tracked_session.savepoints or action not in ("release", "roll back savepoint"):
                yield action, variant, name

    def settle(self) -> None:
        """Waits for the relay, unless an outage or a session's lock could block it."""
        if not self.in_outage and not any(tracked_session.may_hold_lock for tracked_session in self.sessions):
            self.observer.settle()

    @contextmanager
    def track_task_session(self, session: Any) -> Iterator[None]:
        """Tracks a session that a background task has opened."""
        self.history.append("open a session")
        self.sessions.append(tracked_session := TrackedSession(self.model, session, may_end_transaction=True))
        tracked_session.used_in_background = True
        with self.track_close(tracked_session):
            yield

    def run_step(self, session: Session, action: str, variant: str, name: str) -> None:
        """Runs one step on the newest session and on its model."""
        tracked_session = self.sessions[-1]
        if variant != "after_commit":
            tracked_session.used_in_background |= self.in_background
        if action == "read":
            self.history.append(f"read by {variant}")
            READS[variant](session)
            tracked_session.may_hold_lock |= variant == "FOR UPDATE"
        elif action == "write":
            self.history.append(f"write {name} by {variant}")
            tracked_session.may_hold_lock = True
            WRITES[variant](session, name)
            tracked_session.model.write(name)
        elif variant == "after_insert":
            self.history.append(f"write {name} by add")
            tracked_session.may_hold_lock = True
            session.add(note := Note(name=name))
            note.after_insert = lambda: self.enqueue(name, "in after_insert")
            tracked_session.model.write(name)
        elif variant == "after_commit":
            tracked_session.after_commit.append(name)
        elif action == "commit":
            session.commit()
        elif action == "rollback":
            self.history.append(action)
            tracked_session.model.roll_back()
            tracked_session.savepoints, tracked_session.may_hold_lock = [], False
            session.rollback()
        elif action == "savepoint":
            tracked_session.model.is_begun_by_stream |= self.in_stream and not session.in_transaction()
            tracked_session.savepoints.append(session.begin_nested())
            self.history.append(action)
            tracked_session.model.begin_savepoint()
        elif action == "release":
            tracked_session.savepoints.pop().commit()
            self.history.append(action)
            tracked_session.model.release_savepoint()
        else:
            self.history.append(action)
            tracked_session.model.roll_back_savepoint()
            tracked_session.savepoints.pop().rollback()

    def enqueue(self, name: str, detail: str = "", *, joins: bool = True) -> None:
        try:
            event_id = self.site.job.enqueue(name)
        except PostroomError:
            self.history.append(f"enqueue {name} {detail}".strip() + " raises")
            raise
        self.record_enqueue(name, event_id, detail, joins=joins)

    def record_enqueue(self, name: str, event_id: str, detail: str = "", *, joins: bool = True) -> None:
        """Adds a job to the model. If ``joins`` is false, the job is outside every transaction."""
        self.history.append(f"enqueue {name} {detail}".strip())
        self.ids[name] = event_id
        tracked_session = self.sessions[-1] if self.sessions and joins else None
        if tracked_session and (
            not self.in_background or tracked_session.model.writes or tracked_session.used_in_background
        ):
            tracked_session.model.enqueue(name)
            return
        self.model.states[name] = JobState.PUBLISHED
        if self.in_background and joins and not self.observer.stored().jobs[name]:
            self.model.problems.append(f"R4: a job is not durable when its enqueue returns ({name})")


@event.listens_for(Note, "after_insert")
def _after_insert(mapper: Any, connection: Any, note: Note) -> None:
    if hasattr(note, "after_insert"):
        note.after_insert()
