"""Turns the calls of a job or a flow into payloads, which have the arguments by their names, and back."""

import inspect
from collections.abc import Callable, Iterable, Mapping
from functools import cached_property, lru_cache
from itertools import takewhile
from typing import TYPE_CHECKING, Any, Final, NotRequired, get_args

import msgspec

from postroom.base.signals import Bury, NeedsNewerCode
from postroom.base.system.annotations import type_hint
from postroom.base.wire import headers as h
from postroom.base.wire.codec import arguments_type, decoded_by_pydantic
from postroom.base.wire.decodable import trouble
from postroom.base.wire.message import Headers, Message
from postroom.errors import DeclarationError, WrongPayload
from postroom.extend import Queue

from .call_details import details_in, with_details
from .enqueuer import hint_for_call

if TYPE_CHECKING:
    from .function import DeclaredFunction  # --help does without

UNKNOWN_ARGUMENT_TIMEOUT: Final = 600.0
"""Seconds after its publish for which a call with an unknown argument waits for newer code."""

SHAPES: Final = "postroom-shapes"
"""The field in which a flow sends the shapes of a job's arguments. It is no argument itself."""

OPEN_IT_YOURSELF: Final = (
    "Only its framework resolves a marker such as Depends(…). Pass a value instead, or open a session or a client "
    "inside the job or in a lifespan"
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
_split: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


def payload_type(what: str, function: Callable[..., Any], signature: inspect.Signature) -> Any:
    """Returns a TypedDict of the parameters in ``signature``. Raises DeclarationError if one of them has no name or
    cannot be JSON. ``what`` names the job or the flow."""
    parameters = signature.parameters
    for name, parameter in parameters.items():
        if parameter.kind not in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
            raise DeclarationError(
                f"{what} has the {parameter.kind.description} parameter {name!r}, but its arguments are stored by "
                "their names: use ordinary parameters, which may be lists and dicts"
            )
    try:
        annotations = {name: type_hint(function, name, include_extras=True) for name in parameters}
    except NameError as error:
        raise DeclarationError(
            f"the annotations of {what} cannot be read: {error}; they are read when it is declared, so import what "
            "they name outside `if TYPE_CHECKING`"
        ) from error
    fields = {
        name: annotations[name] if parameter.default is parameter.empty else NotRequired[annotations[name]]
        for name, parameter in parameters.items()
    }
    payload = arguments_type(function.__name__, fields)
    try:
        problem = "" if decoded_by_pydantic(payload) else trouble(payload)
    except TypeError as error:
        problem = str(error)
    if problem:
        given = [part for name in parameters for part in (parameters[name].default, *get_args(annotations[name]))]
        hint = f". {OPEN_IT_YOURSELF}" if any(map(is_marker, given)) else ""
        raise DeclarationError(f"the arguments of {what} must be JSON, such as ids: {problem}{hint}")
    return payload


def fields_in(body: bytes) -> dict[str, msgspec.Raw] | None:
    """Returns the undecoded fields of a JSON object, or None if the body is something else."""
    try:
        return _split(body)
    except (msgspec.DecodeError, ValueError, RecursionError):
        return None


def check_known(name: str, parameters: frozenset[str], event: Message, clock: Callable[[], float]) -> None:
    """Raises NeedsNewerCode if a recent ``enqueue`` has given an argument that is none of the ``parameters``, as
    during a deploy. Later it only warns, because the parameter may have been removed. The event must have the header
    ``CALL``."""
    arguments = fields_in(event.body) or {}
    arguments.pop(SHAPES, None)
    if parameters.issuperset(arguments):
        return
    unknown = ", ".join(repr(argument) for argument in arguments if argument not in parameters)
    if clock() - event.published < UNKNOWN_ARGUMENT_TIMEOUT:
        raise NeedsNewerCode(
            f"{name} has no parameter {unknown:.200} here. Ten minutes after its enqueue, the call runs without it"
        )
    import logging  # --help does without

    log = logging.getLogger("postroom")
    log.warning("%s %s runs without the argument %.200s, for which it has no parameter", name, event.id, unknown)


class Arguments:
    """Implements ``enqueuer.Payloads`` for a ``job``, or for a flow with several parameters."""

    def __init__(self, name: str, signature: inspect.Signature, job: "DeclaredFunction | None" = None) -> None:
        self._name = name
        self._what = f"flow {name!r}" if job is None else f"job {name!r}"
        self._job = job
        self._signature = signature
        self._positional: list[str] = []
        defaults = {}
        for parameter in signature.parameters.values():
            if parameter.kind is not parameter.KEYWORD_ONLY:
                self._positional.append(parameter.name)
            if parameter.default is not parameter.empty:
                defaults[parameter.name] = parameter.default
        self._markers = [name for name, default in defaults.items() if is_marker(default)]
        self._names = frozenset(signature.parameters)
        self._required = self._names.difference(defaults).union(self._markers)
        self._declared_defaults = defaults
        self._defaults: dict[str, Any] = {}
        self._is_periodic = False
        self.by_name = bool(self._names)

    def serve(self, queue: Queue[Any], is_periodic: bool = False) -> None:
        """Makes these the arguments of the queue's events. If the queue has keys, a payload also gets the arguments
        that its call has left out, because one of them may be the key."""
        queue.adapt = self.adapt
        self._is_periodic = is_periodic
        if queue.has_keys:
            self._defaults = self._declared_defaults

    def adapt(self, event: Message, clock: Callable[[], float]) -> bytes:
        """Implements ``Queue.adapt``."""
        if h.CALL not in event.headers:
            is_tick = self._is_periodic and list(fields_in(event.body) or ()) == ["due"]
            return b"{}" if is_tick else event.body
        try:
            self._validate_names(event.body)
        except (msgspec.DecodeError, ValueError, RecursionError):
            check_known(self._name, self._names, event, clock)
        return event.body

    @cached_property
    def _validate_names(self) -> Callable[[bytes], object]:
        """A decoder that refuses a body with an unknown argument. It is much faster than ``check_known``."""
        fields = [(name, msgspec.Raw, None) for name in self._names]
        names = msgspec.defstruct("Names", fields, forbid_unknown_fields=True, gc=False)
        return msgspec.json.Decoder(names).decode

    def keywords(self, payload: Any) -> Mapping[str, Any]:
        """Returns the arguments for the function. Raises Bury if one of them would be a marker."""
        for name in self._markers:  # Release 0.3 or another program may have published the call.
            if name not in payload:
                raise Bury(f"it lacks the argument {name!r}, whose default is a marker. {OPEN_IT_YOURSELF}")
        return payload if self._names else {}  # The payload of a schedule is a Tick.

    def as_called(self, payload: Any, headers: Headers) -> tuple[list[Any], Mapping[str, Any]]:
        """Returns the positional arguments and the keywords for a job's function. Raises as ``keywords`` does."""
        keywords = self.keywords(payload)
        if h.CALL_DETAILS not in headers:
            return [], keywords
        details = details_in(headers)
        details.unset_fields(keywords)
        remaining = dict(keywords)
        names = takewhile(keywords.__contains__, self._positional[: details.positional])
        return [remaining.pop(name) for name in names], remaining

    def of_call(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        # ``Signature.bind`` would take as long as the rest of a bulk enqueue, so it only explains a mistake.
        payload = dict(zip(self._positional, args, strict=False), **kwargs)
        if len(payload) != len(args) + len(kwargs) or not self._required <= payload.keys() <= self._names:
            self._refuse_call(args, kwargs)
        are_plain = _PLAIN.issuperset(map(type, payload.values()))
        if not are_plain:
            self._refuse_markers(payload.items())
        if self._defaults:
            payload = {**self._defaults, **payload}
        if self._job is None:
            return payload
        positional = len(args) if self._job.needs_positions else 0
        return payload if are_plain and not positional else with_details(payload, positional)

    def of_item(self, item: Any) -> dict[str, Any]:
        if type(item) is dict and self._required <= item.keys() <= self._names and not self._defaults:
            return item if _PLAIN.issuperset(map(type, item.values())) else self.of_call((), item)
        if isinstance(item, tuple):
            return self.of_call(item, {})
        if isinstance(item, Mapping) and all(isinstance(name, str) for name in item):
            return self.of_call((), item)
        example = ", ".join(f'"{name}": …' for name in self._signature.parameters)
        raise WrongPayload(
            f"each call for {self._name}.enqueue_many is a dict or a tuple of arguments, as in [{{{example}}}], "
            f"and this is of type {type(item).__name__}"
        )

    def _refuse_call(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> None:
        try:
            call = self._signature.bind(*args, **kwargs)
        except TypeError as error:
            names = ", ".join(self._signature.parameters)
            hint = hint_for_call([name for name in kwargs if name not in self._names])
            raise WrongPayload(f"{self._what} takes ({names}): {error}{hint}") from None
        call.apply_defaults()
        self._refuse_markers(call.arguments.items())

    def _refuse_markers(self, arguments: Iterable[tuple[str, Any]]) -> None:
        for name, value in arguments:
            if is_marker(value):
                raise WrongPayload(
                    f"{self._what} would get {type(value).__name__}(…) itself as its argument {name!r}. "
                    f"{OPEN_IT_YOURSELF}"
                )


def is_marker(value: object) -> bool:
    """Returns whether this is a marker for dependency injection, such as FastAPI's ``Depends(…)``."""
    return _is_marker_type(type(value))  # type: ignore[arg-type]  # every class is hashable


@lru_cache(1000)
def _is_marker_type(kind: type) -> bool:
    return any(base.__module__.startswith(_MARKER_MODULES) for base in kind.__mro__)
