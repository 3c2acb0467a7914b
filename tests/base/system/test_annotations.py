"""An annotation that Postroom does not need may name something that only type checkers import."""

import ast
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType

import pytest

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
    ["@job\ndef work(event: {})", "@assign_queue('q')\ndef work(event: {})", "@flow('q')\ndef work(run, event: {})"],
)
def test_an_unreadable_annotation_is_refused_if_it_is_needed(load: Load, declaration: str, hint: str) -> None:
    with pytest.raises(DeclarationError, match=r"work.* cannot be read.*'Unknown' is not defined"):
        load(declaration.format(hint) + ": ...")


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
        load(f"type Content = {alias}\n@job\ndef work(content: Content): ...")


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
