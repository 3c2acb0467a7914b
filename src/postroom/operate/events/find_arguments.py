"""Compares the arguments of stored jobs with the values that ``find_jobs`` was given. It decrypts no secret."""

from collections.abc import Callable, Mapping
from typing import Any, Final

from postroom.base.signals import NeedsNewerCode
from postroom.base.system.annotations import signature, type_hint
from postroom.base.wire import headers as h
from postroom.base.wire.codec import BadBody, parse, to_json
from postroom.base.wire.encryption import masked_json
from postroom.base.wire.flow_queues import QueueRole
from postroom.base.wire.message import Message
from postroom.base.wire.records import attributes_of
from postroom.base.wire.secret import MASK, secrets_in
from postroom.core.queues import registry
from postroom.core.queues.queue import Route
from postroom.errors import PostroomError

from .find_annotations import annotations_at, as_annotated, fields_in
from .hits import SearchHit

_MISSING: Final = object()


class ArgumentFilter:
    """``wanted`` has values by the dotted paths of arguments. Raises PostroomError, which begins with ``what``, if no
    job of the queue can have them."""

    def __init__(self, what: str, queue: Route[Any], wanted: Mapping[str, Any]) -> None:
        assignment = registry.find_assignment(queue.name)
        if assignment is not None:
            assignment = assignment.jobs.get(queue.job, assignment)
        self.is_flow = assignment is not None and assignment.role is QueueRole.FLOW
        function = None if assignment is None else getattr(assignment.target, "function", None)
        parameters = [] if function is None else list(signature(function).parameters.values())
        if self.is_flow:
            del parameters[:1]  # the Run
        self._queue = queue
        self._defaults = {given.name: given.default for given in parameters if given.default is not given.empty}
        # The payload of a flow with one parameter is that argument itself.
        self._only_name = parameters[0].name if self.is_flow and len(parameters) == 1 else None
        if function is None:
            arguments = fields_in(queue.payload)
        else:
            arguments = {parameter.name: _annotation_of(function, parameter.name) for parameter in parameters}
        _check(what, wanted)
        if arguments and parameters and parameters[-1].kind is parameters[-1].VAR_KEYWORD:
            del arguments[parameters[-1].name]
            arguments = {path.partition(".")[0]: Any for path in wanted} | arguments
        self._wanted: list[tuple[list[str], list[Any], Any]] = []
        for path, value in wanted.items():
            annotations = [Any] if arguments is None else annotations_at(what, path, arguments)
            values = [value, *as_annotated(what, path, value, annotations)]
            self._wanted.append((path.split("."), values, _as_json(value)))

    def matches(self, hit: SearchHit) -> bool | None:
        """Returns whether the job has the wanted values, as its function gets them or as they are stored. Returns
        None if that is unknown."""
        if not self._wanted:
            return True
        stored = self.shown(hit)
        if stored is None:
            return None
        decoded = self._decoded(hit)
        is_known = True
        for path, values, json_value in self._wanted:
            stored_value = _value_at(stored, path)
            decoded_value = _value_at(decoded, path)
            if _equal(stored_value, json_value) or any(_equal(decoded_value, value) for value in values):
                continue
            if MASK not in repr(stored_value) and (decoded is not _MISSING or stored_value is not _MISSING):
                return False
            is_known = False
        return True if is_known else None

    def shown(self, hit: SearchHit) -> Any:
        """Returns the job's arguments as JSON data with secrets masked, or None if they cannot be read."""
        try:
            payload = parse(masked_json(hit.body or b""))
        except BadBody:
            return None
        if self._only_name is not None:
            return {self._only_name: payload}
        if isinstance(payload, dict):  # A flow adds a field of its own to the jobs that it calls.
            return {name: value for name, value in payload.items() if not name.startswith(h.PREFIX)}
        return payload

    def _decoded(self, hit: SearchHit) -> Any:
        """Returns the arguments as a handler would get them, but with masks for secrets, or else ``_MISSING``."""
        body = masked_json(hit.body or b"")
        try:
            if h.number(hit.headers, h.VERSION, 1) < self._queue.version:
                payload = self._queue.decode(Message(hit.id, body, hit.headers, 0.0))
            else:
                payload = self._queue.codec.decode(body)
        except (BadBody, NeedsNewerCode):
            return _MISSING
        if self._only_name is not None:
            return {self._only_name: payload}
        return {**self._defaults, **payload} if isinstance(payload, dict) else payload


def _annotation_of(function: Callable[..., Any], name: str) -> Any:
    try:
        return type_hint(function, name)
    except NameError:
        return Any


def _check(what: str, wanted: object) -> None:
    if not isinstance(wanted, Mapping) or not all(isinstance(path, str) for path in wanted):
        raise PostroomError(f'{what} takes arguments by their names, such as {{"customer": 7}}')
    for path, value in wanted.items():
        if list(secrets_in(value)):
            raise PostroomError(f"{what}: {path!r} is a secret, which is stored encrypted; give another argument")


def _as_json(value: Any) -> Any:
    try:
        return parse(to_json(value))
    except (BadBody, TypeError, ValueError, OverflowError, RecursionError):
        return value


def _value_at(value: Any, path: list[str]) -> Any:
    for name in path:
        fields = value if isinstance(value, dict) else attributes_of(value)
        value = fields.get(name, _MISSING)
    return value


def _equal(first: Any, second: Any) -> bool:
    """Compares like ``==``, except that True is not 1."""
    return isinstance(first, bool) == isinstance(second, bool) and bool(first == second)
