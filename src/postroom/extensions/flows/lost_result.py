"""The result of a step that has finished, but has returned something that cannot be stored.

The step must not run again, and many flows never use what a step returns. So the checkpoint records the problem, and
the flow gets a stand-in that raises only when it is used. The result's JSON is kept if it has any, so a corrected
annotation can still read it. None, and a plain value that merely contradicts a plain annotation, such as an integer
for ``str``, are returned as they are.
"""

import inspect
import logging
import sys
from typing import Any, Final, NoReturn

import msgspec

from postroom.base.wire.codec import BadBody
from postroom.base.wire.problem_note import parse_problem
from postroom.base.wire.recorded_classes import RecordedClasses, from_plain_json, recognize
from postroom.base.wire.records import fields_of
from postroom.base.wire.stand_ins import has_stand_in
from postroom.base.wire.values import ANY, StoredValue, Unfaithful, ValueType
from postroom.errors import DeclarationError
from postroom.extend import is_own_package

log = logging.getLogger("postroom")

_USES: Final = """
    abs add and bool bytes call contains eq float floordiv format ge getitem gt hash index int invert iter le len lt
    mod mul ne neg or pos pow radd rand rfloordiv rmod rmul ror round rsub rtruediv setitem str sub
    truediv xor
""".split()  # noqa: SIM905
"""The special methods by which code can use a value, besides its attributes."""

_PREFIX: Final = '{"lost":'
"""Begins the shape of such a result."""
_UNCHECKED: Final = '{"unchecked":true}'
_REWIND: Final = "run it again with rewind_flow or `postroom flows QUEUE ID --rewind STEP`, which repeats its effects"


def store(step: str, result_type: ValueType, value: Any, max_bytes: int) -> tuple[bytes, str]:
    """Returns the body and the shape of a step's result, and logs a warning if it cannot be stored. Raises
    DeclarationError for a coroutine or a generator, because the step's work is not done."""
    if inspect.isawaitable(value) or inspect.isgenerator(value) or inspect.isasyncgen(value):
        getattr(value, "close", lambda: None)()
        raise DeclarationError(
            f"step {step!r} has returned a {type(value).__name__}, so it has not run. An async function can only "
            "be a step of an async flow, and a generator must be turned into a list"
        )
    stored = stored_value(result_type, value, max_bytes)
    if stored.problem and _is_plain(value, stored.body) and not has_stand_in(value, result_type.declared):
        log.warning("step %r is done, but %s", step, stored.problem)
        return stored.body, _UNCHECKED
    if stored.problem and type(_recovered(step, result_type, stored.body, stored.problem)) is LostResult:
        log.warning("step %r is done, but its flow fails if it uses the result: %s", step, stored.problem)
    shape, body = checkpoint_of(stored)
    return body, shape


def _is_plain(value: Any, body: bytes) -> bool:
    parsed = ANY.decode(body, "")
    return type(parsed) is type(value) and (value is None or body != b"null") and parsed == value


def stored_value(result_type: ValueType, value: Any, max_bytes: int) -> StoredValue:
    """Returns what to store for the result of a step or a flow, which may pass on a lost one."""
    if isinstance(value, LostResult):
        return StoredValue(b"null", problem=f"it is that of step {value._step!r}, and {value._problem}")
    return result_type.store(value, max_bytes)


def stored_for_parent(result_type: ValueType, value: Any, max_bytes: int) -> StoredValue:
    """Returns what to store for the result of a child flow. Its parent reads any JSON without a fingerprint, so a
    value whose classes cannot be recorded gets one."""
    stored = stored_value(result_type, value, max_bytes)
    if not stored.problem or not isinstance(result_type, RecordedClasses):
        return stored
    if stored.body == b"null" or parse_problem(stored.problem).fingerprint is not None:
        return stored
    if ANY.decode(stored.body, "") == value and not has_stand_in(value, result_type.declared):
        return StoredValue(stored.body)
    return StoredValue(stored.body, problem=str(Unfaithful(stored.problem, value, stored.body)))


def checkpoint_of(stored: StoredValue) -> tuple[str, bytes]:
    """Returns the shape and the body of a step's checkpoint."""
    if stored.problem:
        return msgspec.json.encode({"lost": stored.problem}).decode(), stored.body
    return stored.shape, stored.body


def load(step: str, result_type: ValueType, body: bytes, shape: str) -> Any:
    """Returns the result in a step's checkpoint, or its stand-in. Raises BadBody."""
    if shape.startswith(_PREFIX):
        return _recovered(step, result_type, body, msgspec.json.decode(shape)["lost"])
    return ANY.decode(body, "") if shape == _UNCHECKED else result_type.decode(body, shape)


def _recovered(step: str, result_type: ValueType, body: bytes, problem: str) -> Any:
    """Returns a lost result if the step's present annotation can read its JSON, and otherwise its stand-in."""
    if body == b"null":
        return LostResult(step, problem, f"Correct the step, and {_REWIND}")
    note = parse_problem(problem)
    try:
        if note.fingerprint is not None:
            return recognize(result_type, body, note)
        return from_plain_json(result_type, body)
    except BadBody as error:
        if str(error) not in problem:
            problem += f". The present annotation cannot read it either: {error}"
    advice = "Its JSON is stored, so correct the step's return annotation and requeue the flow"
    return LostResult(step, problem, f"{advice}. If the value itself is wrong, correct the step and {_REWIND}")


def refuse_within(value: Any) -> None:
    """Raises DeclarationError if the value is a lost result, or contains one."""
    unvisited = [value]
    visited: dict[int, Any] = {}  # A value may contain itself.
    while unvisited:
        part = unvisited.pop()
        if type(part) is LostResult:
            part._refuse()
        if id(part) in visited:
            continue
        visited[id(part)] = part
        if isinstance(part, list | tuple):
            unvisited += part
        else:
            unvisited += (part if isinstance(part, dict) else fields_of(part)).values()


class LostResult:
    """Stands for a result that was not stored. Any use of it raises DeclarationError."""

    def __init__(self, step: str, problem: str, advice: str) -> None:
        self._step = step
        self._problem = problem
        self._advice = advice

    def __repr__(self) -> str:
        return f"<the lost result of step {self._step!r}>"

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """Refuses the application's ``isinstance``, which would silently take the wrong branch."""
        caller = sys._getframe(1).f_globals.get("__name__", "")
        if is_own_package(caller.partition(".")[0]):
            self._refuse()
        return LostResult

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        self._refuse()

    def _refuse(self, *arguments: object) -> NoReturn:
        raise DeclarationError(
            f"step {self._step!r} is done, but its result cannot be used: {self._problem}. {self._advice}"
        )


for _use in _USES:
    setattr(LostResult, f"__{_use}__", LostResult._refuse)
