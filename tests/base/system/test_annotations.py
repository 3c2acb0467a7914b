"""Annotations are read when they are needed. One that is never needed may name what only type checkers import."""

import ast
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType

import pytest
from cryptography.fernet import Fernet

import postroom
from postroom.core.queues import discovery
from postroom.core.runtime import runtime
from postroom.errors import DeclarationError, WrongPayload
from postroom.testing.room import Room, open_room

IMPORTS = """
from dataclasses import dataclass
from functools import partial, wraps
from typing import TYPE_CHECKING, Annotated
from postroom import *
if TYPE_CHECKING:
    from somewhere import Unknown

seen = []

@dataclass
class Order:
    number: int

def decorated(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)
    return wrapper
"""

Load = Callable[[str], ModuleType]


@pytest.fixture
def room() -> Iterator[Room]:
    previous_runtime = runtime.swap(runtime.current().copy())
    with open_room() as room:
        yield room
    runtime.swap(previous_runtime)


@pytest.fixture(params=["strings", "deferred"])
def load(
    request: pytest.FixtureRequest, room: Room, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Load]:
    def load(source: str) -> ModuleType:
        future = "from __future__ import annotations\n" if request.param == "strings" else ""
        (tmp_path / "annotated.py").write_text(future + IMPORTS + source)
        monkeypatch.syspath_prepend(tmp_path)
        return discovery.load("annotated")

    yield load
    sys.modules.pop("annotated", None)


def test_handlers_and_hooks_run_despite_unreadable_annotations(load: Load, room: Room) -> None:
    app = load("""
@lifespan
def client() -> Unknown:
    seen.append("lifespan")
    yield

@around_publish
def publishing(queue: Unknown, messages: Unknown) -> Unknown:
    yield

@around_consume
def consuming(queue: Unknown, events: Unknown) -> Unknown:
    yield

@on_buried
def buried(letter: Unknown) -> Unknown:
    seen.append("buried")

@assign_queue("plain")
@decorated
def plain(event: Order, other: Unknown[int] | None = None) -> Unknown.Inner:
    seen.append(event)

@assign_queue("class")
class OfClass(Worker[Order]):
    connection: Unknown
    def consume(self, event: Unknown) -> Unknown:
        seen.append(event)

@job
def ship(order: Order) -> Unknown:
    seen.append(order)
    raise Bury("no stock")

def create_app(settings: Unknown = None) -> Unknown:
    seen.append("factory")
""")
    discovery.load("annotated:create_app")
    for publish in (
        lambda: postroom.queue_json_publish("plain", {"number": 1}),
        lambda: postroom.queue_json_publish("class", {"number": 1}),
        lambda: app.ship.enqueue(app.Order(1)),
    ):
        publish()
        room.drain(raises=False)
    assert [entry for entry in app.seen if entry != "lifespan"] == ["factory", *[app.Order(1)] * 3, "buried"]
    assert "lifespan" in app.seen


def test_a_flow_and_its_steps_run_despite_unreadable_annotations(load: Load, room: Room) -> None:
    app = load("""
def double(order: Order, client: Unknown = None) -> Order:
    return Order(order.number * 2)

@flow("orders")
def fulfil(run: Unknown, order: Order) -> Unknown:
    seen[:] = [run.step(double, order), *run.all(partial(double, order))]
""")
    postroom.queue_json_publish("orders", {"number": 1})
    room.drain()
    assert app.seen == [app.Order(2)] * 2


@pytest.mark.parametrize("hint", ["Unknown", "list[Unknown]", "Unknown | None", "list[Annotated[int, Unknown()]]"])
@pytest.mark.parametrize(
    "declaration",
    [
        "@job('q')\ndef work(event: {})",
        "@assign_queue('q')\ndef work(event: {})",
        "@flow('q')\ndef work(run, event: {})",
    ],
)
def test_an_unreadable_annotation_is_refused_if_it_is_needed(load: Load, declaration: str, hint: str) -> None:
    load(declaration.format(hint) + ": ...")
    with pytest.raises(DeclarationError, match=r"work.* cannot be read.*'Unknown' is not defined.*TYPE_CHECKING"):
        postroom.queue_json_publish("q", {})


LATER = """
@dataclass
class Later:
    number: int
"""
ABOVE_THEIR_CLASS = {
    "job": "@job\ndef work(event: Later): seen.append(event)",
    "keys": "@job(order_by='tenant', search_by='event')\ndef work(event: Later, tenant: int = 1): seen.append(event)",
    "keywords": "@job\ndef work(**events: Later): seen.extend(events.values())",
    "shared queue": "@job(queue='shared')\ndef work(event: Later): seen.append(event)",
    "alias": "type Event = Later\n@job\ndef work(event: Event): seen.append(event)",
    "field": "@dataclass\nclass Box:\n item: Later\n@job\ndef work(event: Later, box: Box = 0): seen.append(event)",
    "flow": "@flow\ndef work(run: Run, event: Later): seen[:] = [event]",
    "flow with options": "@flow(limit=1)\ndef work(run: Run, event: Later, other: int = 0): seen[:] = [event]",
    "periodic flow": "@flow(every='300d')\ndef work(run: Run, event: Later | None = None): seen[:] = [event]",
    "step": "def echo(event: Later) -> Later: return event\n"
    "@flow\ndef work(run, event: Later): seen[:] = run.all(partial(echo, run.step(echo, event)))",
}


@pytest.mark.parametrize("name", ABOVE_THEIR_CLASS)
def test_a_class_may_be_defined_below_its_job(load: Load, room: Room, name: str) -> None:
    app = load(ABOVE_THEIR_CLASS[name] + LATER)
    with pytest.raises(WrongPayload):
        app.work.enqueue(event=app.Later("one"))
    app.work.enqueue(event=app.Later(1))
    room.drain()
    assert app.seen == [app.Later(1)]


@pytest.mark.parametrize("queue", ["'q'", "Queue('q', order_by='number')", "Queue('q', Event)"])
def test_a_class_may_be_defined_below_its_handler(load: Load, room: Room, queue: str) -> None:
    app = load(f"type Event = Later\n@assign_queue({queue})\ndef work(event: Event): seen.append(event)" + LATER)
    postroom.queue_json_publish("q", {"number": 1})
    room.drain()
    assert app.seen == [app.Later(1)]


def test_a_secret_in_a_class_below_its_job_is_encrypted(load: Load, room: Room, monkeypatch) -> None:
    monkeypatch.setenv("POSTROOM_ENCRYPTION_KEYS", Fernet.generate_key().decode())
    app = load("""
from pydantic import HttpUrl

@dataclass
class Account:
    login: Login

@job
def work(account: Account, site: HttpUrl | None = None): ...

from pydantic import SecretStr

@dataclass
class Login:
    password: SecretStr
""")
    assert b"green" not in app.work.queue.encode({"account": {"login": {"password": "green"}}})


@pytest.mark.parametrize(
    ("declaration", "mistake"),
    [
        ("@job('q', order_by='tenant')\ndef work(event: Later): ...", "'tenant', which is not a field"),
        ("@job('q', search_by='tenant')\ndef work(event: Later): ...", "'tenant', which is not a field"),
        ("@job('q')\ndef work(event: Later, kind: type): ...", "must be JSON"),
        ("@assign_queue(Queue('q', Order))\ndef work(event: Later): ...", "consumes .* but queue 'q' carries"),
        ("@assign_queue('q', every='1h')\ndef work(event: Later): ...", "a schedule publishes Tick"),
    ],
)
@pytest.mark.parametrize("is_above", [True, False])
def test_a_mistake_is_found_as_soon_as_the_annotations_can_be_read(
    load: Load, declaration: str, mistake: str, is_above: bool
) -> None:
    if is_above:
        with pytest.raises(DeclarationError, match=mistake):
            load(LATER + declaration)
        return
    load(declaration + LATER)
    for _ in range(2):
        with pytest.raises(DeclarationError, match=mistake):
            postroom.queue_json_publish("q", {})


def run_python(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("POSTROOM_", "DJANGO_"))}
    environment["POSTROOM_BROKER"] = "sqlite:///queues.db"
    command = [sys.executable, *arguments]
    return subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, timeout=60, check=False
    )


WORKER = ("-m", "postroom", "worker", "--app", "jobs", "--until-empty")


@pytest.mark.slow
@pytest.mark.parametrize("future", ["", "from __future__ import annotations"], ids=["deferred", "strings"])
def test_a_lazy_import_may_break_a_cycle(tmp_path: Path, future: str) -> None:
    (tmp_path / "jobs.py").write_text(f"""{future}
from postroom import Run, assign_queue, flow, job
lazy from orders import Order

@job
def ship(order: Order): print("job", order)

@flow
def sell(run: Run, order: Order): print("flow", order)

@assign_queue("returns")
def take_back(order: Order): print("handler", order)
""")
    (tmp_path / "orders.py").write_text("""
from dataclasses import dataclass
from postroom import queue_json_publish
print("importing orders")
from jobs import sell, ship

@dataclass
class Order:
    number: int

    def place(self):
        ship.enqueue(self), sell.enqueue(self), queue_json_publish("returns", self)
""")
    for first in ("jobs", "orders"):
        web = run_python(tmp_path, "-c", f"import {first}, orders; orders.Order(7).place()")
        assert (web.stdout, web.stderr) == ("importing orders\n", "")
    worker = run_python(tmp_path, *WORKER)
    assert [worker.stdout.count(f"{kind} Order(number=7)") for kind in ("job", "flow", "handler")] == [2, 2, 2]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("start", "reason"),
    [("", "name 'Order' is not defined"), ("lazy from nowhere import Order", "No module named 'nowhere'")],
)
def test_no_worker_starts_with_an_unreadable_annotation(tmp_path: Path, start: str, reason: str) -> None:
    source = f"{start}\nfrom postroom import job\n@job(queue='shared')\ndef ship(order: Order): ..."
    (tmp_path / "jobs.py").write_text(source)
    for command in (WORKER, ("-m", "postroom", "doctor", "--app", "jobs")):
        done = run_python(tmp_path, *command)
        assert done.returncode != 0
        assert f"the annotations of job ship cannot be read: {reason}" in done.stdout + done.stderr


UNSUPPORTED = """
from typing import LiteralString, ReadOnly, TypedDict
from uuid import UUID
MISSING = sentinel("MISSING")
type Tree = list[Tree] | int
class Fixed(TypedDict):
    number: ReadOnly[int]
"""


@pytest.mark.parametrize(
    ("hint", "cause"),
    [
        ("Fixed", r"does not support typing.ReadOnly\[int\]: leave out ReadOnly"),
        ("list[str | UUID]", "str and UUID are each written as text"),
        ("int | MISSING", "JSON has no value for the sentinel MISSING"),
        ("Tree", "the type alias Tree contains itself"),
        ("LiteralString", "LiteralString cannot be checked at run time"),
    ],
)
@pytest.mark.parametrize(
    "declaration",
    ["@job\ndef work(event: {})", "@assign_queue('q')\ndef work(event: {})", "@job\ndef work(event: Box)"],
)
def test_an_unsupported_annotation_is_refused_for_its_true_cause(
    load: Load, declaration: str, hint: str, cause: str
) -> None:
    with pytest.raises(DeclarationError, match=cause):
        load(f"{UNSUPPORTED}@dataclass\nclass Box:\n content: {hint}\n{declaration.format(hint)}: ...")


@pytest.mark.parametrize("declaration", ["@job", "@assign_queue('q')"])
def test_an_unreadable_field_of_a_payload_is_refused(load: Load, declaration: str) -> None:
    with pytest.raises(DeclarationError, match="'Unknown' is not defined"):
        load(f"""
@dataclass
class Parcel:
    content: Unknown

{declaration}
def work(event: Parcel): ...

queue_json_publish("work" if hasattr(work, "enqueue") else "q", {{"content": 1}})
""")


@pytest.mark.parametrize(
    ("alias", "problem"),
    [
        ("list[Unknown]", "cannot be read.*'Unknown' is not defined"),
        ("list[Content] | int", "the type alias Content contains itself"),
    ],
)
def test_an_unusable_alias_is_refused_for_a_parameter(load: Load, alias: str, problem: str) -> None:
    with pytest.raises(DeclarationError, match=problem):
        load(f"type Content = {alias}\n@job\ndef work(content: Content): ...").work.enqueue([])


@pytest.mark.parametrize("alias", ["list[Unknown]", "list[Content] | int"])
def test_a_step_runs_although_its_result_has_an_unusable_alias(load: Load, room: Room, alias: str) -> None:
    app = load(f"""
type Content = {alias}

def fetch() -> Content:
    return [[1]]

@flow
def collect(run):
    seen[:] = run.step(fetch)
""")
    app.collect.enqueue()
    room.drain()
    assert app.seen == [[1]]


def test_a_local_type_is_read_beside_an_unknown_name(room: Room) -> None:
    scope: dict[str, object] = {}
    source = "def declare():\n Number = int\n def add(n: Number) -> Unknown: ...\n return add\nadd = declare()"
    exec(source, scope)
    add = postroom.job(scope["add"])
    with pytest.raises(WrongPayload):
        add.enqueue("one")


@pytest.mark.slow
def test_only_one_module_reads_annotations() -> None:
    readers = {"get_type_hints", "get_annotations", "getfullargspec", "getcallargs", "from_callable"}
    source, violations = Path(postroom.__file__).parent, []
    for file in sorted(set(source.rglob("*.py")) - {source / "base/system/annotations.py"}):
        for node in ast.walk(ast.parse(file.read_bytes())):
            if isinstance(node, ast.ImportFrom):
                names = {entry.name for entry in node.names}
                reads = bool(names & readers) or (node.module == "inspect" and "signature" in names)
            elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Load):
                owner = ast.unparse(node.value) if node.attr in ("signature", "__annotations__") else ""
                # The classes of options are Postroom's own.
                is_users_annotation = node.attr == "__annotations__" and not owner.endswith("Options")
                reads = node.attr in readers or owner == "inspect" or is_users_annotation
            else:
                reads = isinstance(node, ast.Constant) and node.value == "__annotations__"
            if reads:
                violations.append(f"{file.relative_to(source)}:{node.lineno}")
    assert violations == [], "use postroom.base.system.annotations, which works with deferred annotations"
