"""Turns the calls of a job or a flow into payloads, and back.

A payload is a JSON object of the arguments by their names. That of a flow with one parameter after ``run`` is the
argument itself. Each form of a flow also reads the other, so a deploy can give it a second parameter."""

import inspect
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import cached_property, lru_cache
from itertools import takewhile
from typing import Any, Final, NotRequired, get_args

import msgspec

from postroom.base.signals import Bury, NeedsNewerCode
from postroom.base.system.annotations import UNREADABLE, type_hint, unreadable_annotations
from postroom.base.system.annotations import signature as signature_of
from postroom.base.text.guesses import argument_hint
from postroom.base.wire import headers as h
from postroom.base.wire.call_details import SHAPES, details_in
from postroom.base.wire.codec import union_hint
from postroom.base.wire.decodable import find_decoding_problem
from postroom.base.wire.message import Headers, Message
from postroom.base.wire.pydantic_types import arguments_type, decoded_by_pydantic
from postroom.base.wire.stored_keys import WHOLE_PAYLOAD
from postroom.base.wire.unsupported_types import describe_unsupported
from postroom.errors import DeclarationError, WrongPayload
from postroom.extend import PublishOptions

Call = tuple[tuple[Any, ...], Mapping[str, Any]]
"""Positional arguments and keywords."""

OPEN_IT_YOURSELF: Final = (
    "Only its framework resolves a marker such as Depends(…). Pass a value instead, or open a session or a client "
    "inside the job or in a lifespan"
)

AFTER_RENAMING: Final = (
    "If you have removed or renamed a parameter, the call is older than the code: increase version=, and convert "
    "such calls with upgrade="
)

_MARKER_MODULES: Final = (
    "fastapi.params",
    "pydantic.fields",
    "litestar.params",
    "litestar.di",
    "taskiq_dependencies",
    "fast_depends",
    "dependency_injector.wiring",
)
_PLAIN: Final = frozenset((int, str, float, bool, type(None), list, dict))
_decode_fields: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


def payload_type(what: str, function: Callable[..., Any], signature: inspect.Signature) -> Any:
    """Returns a TypedDict of the parameters in ``signature``. Raises DeclarationError if one of them has no name or
    cannot be JSON. ``what`` names the job or the flow."""
    return checked_type(what, function, payload_fields(what, function, signature))


def payload_fields(what: str, function: Callable[..., Any], signature: inspect.Signature) -> dict[str, Any]:
    """Returns the fields of ``payload_type``. Raises DeclarationError."""
    parameters = signature.parameters
    for name, parameter in parameters.items():
        if parameter.kind not in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
            raise DeclarationError(
                f"{what} has the {parameter.kind.description} parameter {name!r}, but its arguments are stored by "
                "their names: use ordinary parameters, which may be lists and dicts"
            )
    try:
        annotations = {name: type_hint(function, name, include_extras=True) for name in parameters}
    except UNREADABLE as error:
        raise unreadable_annotations(what, error) from error
    return {
        name: annotations[name] if parameter.default is parameter.empty else NotRequired[annotations[name]]
        for name, parameter in parameters.items()
    }


def checked_type(what: str, function: Callable[..., Any], fields: Mapping[str, Any]) -> Any:
    """Returns a TypedDict of these fields. Raises DeclarationError if one of them cannot be JSON."""
    payload = arguments_type(function.__name__, fields)
    try:
        problem = "" if decoded_by_pydantic(payload) else find_decoding_problem(payload)
    except (TypeError, RecursionError) as error:
        if unsupported := describe_unsupported(payload):
            raise DeclarationError(f"an annotation of {what} is not supported: {unsupported}") from error
        problem = str(error)
    if problem:
        possible_markers = [parameter.default for parameter in signature_of(function).parameters.values()]
        possible_markers += fields.values()
        for part in possible_markers:  # The list grows, so this also reaches the arguments of nested types.
            possible_markers.extend(get_args(part))
        hint = f". {OPEN_IT_YOURSELF}" if any(map(is_marker, possible_markers)) else union_hint(problem)
        raise DeclarationError(f"the arguments of {what} must be JSON, such as ids: {problem}{hint}")
    return payload


def fields_in(body: bytes) -> dict[str, msgspec.Raw] | None:
    """Returns the undecoded fields of a JSON object, or None if the body is something else."""
    try:
        return _decode_fields(body)
    except msgspec.DecodeError, ValueError, RecursionError:
        return None


def check_known(name: str, signature: inspect.Signature, event: Message) -> None:
    """Raises NeedsNewerCode if ``enqueue`` has given an argument that is not in ``signature``, as during a deploy.
    The event must have the header ``CALL``."""
    parameters = signature.parameters
    arguments = fields_in(event.body) or {}
    arguments.pop(SHAPES, None)
    unknown = ", ".join(repr(argument) for argument in arguments if argument not in parameters)
    if not unknown:
        return
    missing = ", ".join(repr(parameter) for parameter in parameters if parameter not in arguments)
    hint = f" The call lacks {missing:.200}." if missing else ""
    raise NeedsNewerCode(f"{name} has no parameter {unknown:.200} here.{hint} {AFTER_RENAMING}")


class Arguments:
    """The parameters of a job. ``kind`` is the word for it in errors."""

    kind = "job"

    def __init__(self, name: str, signature: inspect.Signature) -> None:
        self._name = name
        self._subject = f"{self.kind} {name!r}"
        self._signature = signature
        self._positional: list[str] = []
        self.defaults: dict[str, Any] = {}
        named = [
            parameter for parameter in signature.parameters.values() if parameter.kind is not parameter.VAR_KEYWORD
        ]
        self.takes_any_keyword = len(named) < len(signature.parameters)
        for parameter in named:
            if parameter.kind is not parameter.KEYWORD_ONLY:
                self._positional.append(parameter.name)
            if parameter.default is not parameter.empty:
                self.defaults[parameter.name] = parameter.default
        self._markers = [name for name, default in self.defaults.items() if is_marker(default)]
        self.names = frozenset(parameter.name for parameter in named)
        self._required = self.names.difference(self.defaults).union(self._markers)
        self.by_name = bool(signature.parameters)
        """Whether a payload has arguments by their names."""

    def payload(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the payload of a call. Raises WrongPayload."""
        # ``Signature.bind`` would take as long as the rest of a bulk enqueue, so it only explains a mistake.
        payload = dict(zip(self._positional, args, strict=False), **kwargs)
        allowed = payload.keys() if self.takes_any_keyword else self.names
        if len(payload) != len(args) + len(kwargs) or not self._required <= payload.keys() <= allowed:
            self._refuse_call(args, kwargs)
        if not are_plain(payload):
            self._refuse_markers(payload.items())
        return payload

    def call_in(self, item: Any) -> Call:
        """Returns the call for one item of ``enqueue_many``. Raises WrongPayload."""
        if isinstance(item, tuple):
            return item, {}
        if type(item) is dict and item.keys() <= self.names:
            return (), item
        if isinstance(item, Mapping) and all(isinstance(name, str) for name in item):
            return (), item
        example = ", ".join(f'"{name}": …' for name in self._signature.parameters)
        raise WrongPayload(
            f"each call for {self._name}.enqueue_many is a dict or a tuple of arguments, as in [{{{example}}}], "
            f"and this is of type {type(item).__name__}"
        )

    def named(self, payload: Any) -> Mapping[str, Any]:
        """Returns the arguments in a payload by their names."""
        return payload if self.by_name else {}  # The payload of a schedule is a Tick.

    def adapted_body(self, event: Message) -> bytes:
        """Returns the body to decode for an event. Raises NeedsNewerCode."""
        if h.CALL in event.headers and not self.takes_any_keyword:
            try:
                self._validate_names(event.body)
            except msgspec.DecodeError, ValueError, RecursionError:
                check_known(self._name, self._signature, event)
        return event.body

    @cached_property
    def _validate_names(self) -> Callable[[bytes], object]:
        """A decoder that refuses a body with an unknown argument. It is much faster than ``check_known``."""
        fields = [(name, msgspec.Raw, None) for name in self.names]
        names = msgspec.defstruct("Names", fields, forbid_unknown_fields=True, gc=False)
        return msgspec.json.Decoder(names).decode

    def keywords(self, payload: Any) -> Mapping[str, Any]:
        """Returns the arguments for the function. Raises Bury if one of them would be a marker."""
        for name in self._markers:  # Release 0.3 or another program may have published the call.
            if name not in payload:
                raise Bury(f"it lacks the argument {name!r}, whose default is a marker. {OPEN_IT_YOURSELF}")
        return self.named(payload)

    def as_called(self, payload: Any, headers: Headers) -> tuple[list[Any], Mapping[str, Any]]:
        """Returns the positional arguments and the keywords for a job's function. Raises as ``keywords`` does."""
        keywords = self.keywords(payload)
        if h.CALL_DETAILS not in headers:
            return [], keywords
        remaining = dict(keywords)
        names = takewhile(keywords.__contains__, self._positional[: details_in(headers).positional])
        return [remaining.pop(name) for name in names], remaining

    def _refuse_call(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> None:
        try:
            call = self._signature.bind(*args, **kwargs)
        except TypeError as error:
            names = ", ".join(self._signature.parameters)
            hint = _hint_for_call([name for name in kwargs if name not in self.names])
            raise WrongPayload(f"{self._subject} takes ({names}): {error}{hint}") from None
        call.apply_defaults()
        self._refuse_markers(call.arguments.items())

    def _refuse_markers(self, arguments: Iterable[tuple[str, Any]]) -> None:
        for name, value in arguments:
            if is_marker(value):
                raise WrongPayload(
                    f"{self._subject} would get {type(value).__name__}(…) itself as its argument {name!r}. "
                    f"{OPEN_IT_YOURSELF}"
                )


class NamedArguments(Arguments):
    """The parameters of a flow that has several, or of a periodic flow whose only one has a default."""

    kind = "flow"

    def adapted_body(self, event: Message) -> bytes:
        first = next(iter(self._signature.parameters))
        if h.CALL in event.headers or first in (fields_in(event.body) or ()):
            return super().adapted_body(event)
        if event.body == b"null" and first not in self._required:
            return b"{}"
        return msgspec.json.encode({first: msgspec.Raw(event.body)})

    def payload_of_restart(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        return self.payload(args, kwargs)

    def bind(self, payload: Any) -> Call:
        """Returns the arguments that follow ``run``."""
        return (), self.keywords(payload)


class SingleArgument:
    """The parameter of a flow that has one, or none. Its methods correspond to those of ``NamedArguments``. If the
    flow ``has_queue`` from the application, whatever is published there is the argument itself."""

    by_name = False

    def __init__(self, name: str, signature: inspect.Signature, *, has_queue: bool) -> None:
        self._name = name
        self._has_queue = has_queue
        self._signature = signature
        self._parameter = next(iter(signature.parameters), None)
        self.defaults: dict[str, Any] = {}  # ``payload`` applies the default.

    def payload(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        try:
            call = self._signature.bind(*args, **kwargs)
        except TypeError as error:
            takes = "no payload" if self._parameter is None else f"one payload ({self._parameter})"
            hint = _hint_for_call([name for name in kwargs if name != self._parameter])
            raise WrongPayload(f"flow {self._name!r} takes {takes}: {error}{hint}") from None
        call.apply_defaults()
        return next(iter(call.arguments.values()), None)

    def call_in(self, item: Any) -> Call | None:
        """Returns the call if an item of ``enqueue_many`` is written as for a job."""
        if type(item) is tuple and len(item) == len(self._signature.parameters):
            return item, {}
        if type(item) is dict and item.keys() == self._signature.parameters.keys():
            return (), item
        return None

    def argument_by_name(self, body: bytes) -> bytes | None:
        """Returns the JSON of the argument if a body is written like a call by name, which has only that field."""
        if self._has_queue or self._parameter is None or not body.lstrip().startswith(b"{"):
            return None
        fields = fields_in(body) or {}
        return bytes(fields[self._parameter]) if fields.keys() == {self._parameter} else None

    def unclear_call(self) -> WrongPayload:
        """Returns the error for a value that fits both as the argument and as a call."""
        return WrongPayload(
            f"flow {self._name!r} has got a value that may be its argument {self._parameter!r} itself, or a call "
            "with that argument inside. Give the argument alone, without a dict or a tuple around it. If that is "
            f"what you did, pass it to {self._name}.enqueue"
        )

    def named(self, payload: Any) -> Mapping[str, Any]:
        return {} if self._parameter is None else {self._parameter: payload}

    def adapted_body(self, event: Message) -> bytes:
        if h.CALL not in event.headers:
            return event.body
        check_known(self._name, self._signature, event)
        fields = fields_in(event.body) or {}
        return bytes(fields.get(self._parameter or "", b"null"))

    def payload_of_restart(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """Returns the payload for ``Run.restart``, which also accepts none, or one named ``payload``."""
        if len(args) + len(kwargs) <= 1 and kwargs.keys() <= {"payload"}:
            return args[0] if args else kwargs.get("payload")
        return self.payload(args, kwargs)

    def bind(self, payload: Any) -> Call:
        """Returns the arguments that follow ``run``."""
        if self._parameter is None:
            return (), {}
        if self._signature.parameters[self._parameter].kind is inspect.Parameter.KEYWORD_ONLY:
            return (), {self._parameter: payload}
        return (payload,), {}

    def translate(self, options: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the options of ``Queue`` with the parameter's name replaced, which the payload does not have."""
        translated = dict(options)
        if self._parameter is None:
            return translated
        for option in ("limit_by", "fair_by"):
            if options.get(option) in (self._parameter, (self._parameter,), [self._parameter]):
                translated[option] = WHOLE_PAYLOAD
        paths = options.get("search_by")
        if isinstance(paths, str | list | tuple):
            all_paths = [paths] if isinstance(paths, str) else paths
            translated["search_by"] = [self._path(path) for path in all_paths]
        return translated

    def _path(self, path: Any) -> Any:
        if not isinstance(path, str):
            return path  # ``Queue`` refuses it.
        return "." if path == self._parameter else path.removeprefix(f"{self._parameter}.")


FlowArguments = NamedArguments | SingleArgument


def are_plain(arguments: Mapping[str, Any]) -> bool:
    """Returns whether all arguments have JSON's own types."""
    return _PLAIN.issuperset(map(type, arguments.values()))


def _hint_for_call(unknown: Collection[str]) -> str:
    """Returns advice to append to the error for a call of ``enqueue`` with the ``unknown`` keywords, such as to pass
    them to ``with_options``. It may be empty."""
    are_options = any(name in PublishOptions.__struct_fields__ for name in unknown)
    return ("; give options for enqueueing to with_options" if are_options else "") + argument_hint(unknown)


def is_marker(value: object) -> bool:
    """Returns whether this is a marker for dependency injection, such as FastAPI's ``Depends(…)``."""
    return _is_marker_type(type(value))  # type: ignore[arg-type]  # every class is hashable


@lru_cache(1000)
def _is_marker_type(kind: type) -> bool:
    return any(base.__module__.startswith(_MARKER_MODULES) for base in kind.__mro__)
