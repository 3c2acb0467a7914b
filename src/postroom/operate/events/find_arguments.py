"""Compares the arguments of stored jobs with the values that ``find_jobs`` was given. It decrypts no secret."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from msgspec import Struct

from postroom.base.masking import MASK
from postroom.base.signals import NeedsNewerCode
from postroom.base.system.annotations import UNREADABLE, type_hint
from postroom.base.wire import headers as h
from postroom.base.wire.codec import BadBody, parse, to_json
from postroom.base.wire.encryption import masked_json
from postroom.base.wire.message import Message
from postroom.base.wire.records import attributes_of
from postroom.base.wire.secret import secrets_in
from postroom.core.queues import registry
from postroom.core.queues.queue import Route
from postroom.errors import PostroomError
from postroom.extensions.calls.definition import JobDefinition

from .find_annotations import annotations_at, convert_value, field_annotations
from .hits import SearchHit

_MISSING: Final = object()


class _ArgumentCondition(Struct, frozen=True):
    """The value that one argument, or a field within it, must have.

    Attributes:
        path: The name of the argument, followed by those of the fields.
        python_values: The value as it was given, and as each annotation that it fits would convert it.
        json_value: The value as it would be stored.
    """

    path: list[str]
    python_values: list[Any]
    json_value: Any

    def matches(self, stored_arguments: Any, decoded_arguments: Any) -> bool | None:
        """Returns whether either form of the arguments has the value, or None if it is secret or unreadable."""
        stored_value = _value_at(stored_arguments, self.path)
        decoded_value = _value_at(decoded_arguments, self.path)
        if _equal(stored_value, self.json_value):
            return True
        if any(_equal(decoded_value, value) for value in self.python_values):
            return True
        if MASK in repr(stored_value):
            return None
        if decoded_arguments is _MISSING and stored_value is _MISSING:
            return None
        return False


class ArgumentFilter:
    """Selects the jobs of a queue whose arguments have certain values.

    ``values`` maps dotted paths, such as ``order.customer``, to these values. If no job of the queue can have them,
    the constructor raises a PostroomError that begins with ``error_prefix``.
    """

    def __init__(self, error_prefix: str, queue: Route[Any], values: Mapping[str, Any]) -> None:
        _validate_values(error_prefix, values)
        self.is_flow = False
        self._queue = queue
        self._defaults: Mapping[str, Any] = {}
        self._single_parameter: str | None = None
        definition = _find_definition(queue)
        if definition is None:
            annotations_by_name = field_annotations(queue.payload)
        else:
            annotations_by_name = _argument_annotations(definition, values)
            self.is_flow = definition.is_flow
            self._defaults = definition.defaults
            parameters = definition.parameters
            if self.is_flow and len(parameters) == 1:  # Its payload is that argument itself.
                self._single_parameter = parameters[0].name
        self._conditions: list[_ArgumentCondition] = []
        for path, value in values.items():
            annotations: list[Any] = [Any]
            if annotations_by_name is not None:
                annotations = annotations_at(error_prefix, path, annotations_by_name)
            python_values = [value, *convert_value(error_prefix, path, value, annotations)]
            self._conditions.append(_ArgumentCondition(path.split("."), python_values, _as_json(value)))

    def matches(self, hit: SearchHit) -> bool | None:
        """Returns whether the job has all the values, as its function gets them or as they are stored. Returns None
        if that is unknown."""
        if not self._conditions:
            return True
        stored_arguments = self.stored_arguments(hit)
        if stored_arguments is None:
            return None
        decoded_arguments = self._decode_arguments(hit)
        verdict: bool | None = True
        for condition in self._conditions:
            matches = condition.matches(stored_arguments, decoded_arguments)
            if matches is False:
                return False
            if matches is None:
                verdict = None
        return verdict

    def stored_arguments(self, hit: SearchHit) -> Any:
        """Returns the job's arguments as JSON data with secrets masked, or None if they cannot be read."""
        try:
            payload = parse(masked_json(hit.body or b""))
        except BadBody:
            return None
        if self._single_parameter is not None:
            return {self._single_parameter: payload}
        if isinstance(payload, dict):  # A flow adds a field of its own to the jobs that it calls.
            return {name: value for name, value in payload.items() if not name.startswith(h.PREFIX)}
        return payload

    def _decode_arguments(self, hit: SearchHit) -> Any:
        """Returns the arguments as a handler would get them, but with masks for secrets, or else ``_MISSING``."""
        body = masked_json(hit.body or b"")
        try:
            if h.number(hit.headers, h.VERSION, 1) < self._queue.version:
                payload = self._queue.decode(Message(hit.id, body, hit.headers, 0.0))
            else:
                payload = self._queue.codec.decode(body)
        except BadBody, NeedsNewerCode:
            return _MISSING
        if self._single_parameter is not None:
            return {self._single_parameter: payload}
        if isinstance(payload, dict):
            return {**self._defaults, **payload}
        return payload


def _find_definition(queue: Route[Any]) -> JobDefinition | None:
    """Returns the definition of the queue's job or flow, or None if it has another kind of handler."""
    if registry.find_assignment(queue.name) is None:  # This imports the application's handlers if necessary.
        return None
    definition = registry.find_calls(queue)
    return definition if isinstance(definition, JobDefinition) else None


def _argument_annotations(definition: JobDefinition, paths: Iterable[str]) -> dict[str, Any]:
    """Returns the annotation of each argument. With ``**kwargs``, every path begins with a valid argument."""
    annotations: dict[str, Any] = {}
    for parameter in definition.parameters:
        if parameter.kind is parameter.VAR_KEYWORD:
            for path in paths:
                name, _, _ = path.partition(".")
                annotations.setdefault(name, Any)
        else:
            annotations[parameter.name] = _resolve_annotation(definition.function, parameter.name)
    return annotations


def _resolve_annotation(function: Callable[..., Any], name: str) -> Any:
    try:
        return type_hint(function, name)
    except UNREADABLE:
        return Any


def _validate_values(error_prefix: str, values: object) -> None:
    if not isinstance(values, Mapping) or not all(isinstance(path, str) for path in values):
        raise PostroomError(f'{error_prefix} takes arguments by their names, such as {{"customer": 7}}')
    for path, value in values.items():
        if list(secrets_in(value)):
            raise PostroomError(
                f"{error_prefix}: {path!r} is a secret, which is stored encrypted; give another argument"
            )


def _as_json(value: Any) -> Any:
    try:
        return parse(to_json(value))
    except BadBody, TypeError, ValueError, OverflowError, RecursionError:
        return value


def _value_at(value: Any, path: list[str]) -> Any:
    for name in path:
        fields = value if isinstance(value, dict) else attributes_of(value)
        value = fields.get(name, _MISSING)
    return value


def _equal(first: Any, second: Any) -> bool:
    """Compares like ``==``, except that True is not 1."""
    return isinstance(first, bool) == isinstance(second, bool) and bool(first == second)
