"""Inspects the functions of steps: their identities, and the types of their arguments and results.

Without an annotation, standard types such as times, decimals, tuples and sets arrive as they are, and other objects
are refused.
"""

import inspect
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from hashlib import blake2b
from pkgutil import resolve_name
from types import FunctionType, ModuleType
from typing import Any, Final, ParamSpecArgs, ParamSpecKwargs, TypeVar

import msgspec

from postroom.base.signals import NeedsNewerCode
from postroom.base.system.annotations import UNREADABLE, signature, type_hint
from postroom.base.wire.recorded_classes import RecordedClasses, value_type
from postroom.base.wire.reply import WrongReply, encode_result
from postroom.base.wire.values import ANY, UncheckedType, ValueType, apply_shape, is_vague
from postroom.errors import DeclarationError, PostroomError
from postroom.extend import current, is_own_package

from .bytecode import ReadConstants, vocabulary, walk_code, written_constants

LAMBDA: Final = "<lambda>"
_NOTES: Final = "notes"
"""The key of a parallel call's shape that has the note of each argument."""
_MISSING: Final = object()
_VARIADIC: Final = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)


def name_of(function: Callable[..., Any]) -> str:
    return getattr(function, "__qualname__", None) or type(function).__name__


def location_of(function: Callable[..., Any]) -> str:
    """Returns where a function is defined, such as ``shop.flows:charge``. For a callable object, that is its
    class."""
    defined = function if hasattr(function, "__qualname__") else type(function)
    return f"{getattr(defined, '__module__', '')}:{defined.__qualname__}"


def identity_of(function: Callable[..., Any], read_constants: ReadConstants = written_constants) -> str:
    """Returns a function's location. If other functions can share that, a space and a hash follow, which covers a
    lambda's code, the functions that a closure calls, and the class of a bound method or a callable object."""
    parts: list[str] = []
    owner = getattr(function, "__self__", None) if hasattr(function, "__qualname__") else function
    if owner is not None and not isinstance(owner, ModuleType):
        owner_class = owner if isinstance(owner, type) else type(owner)
        parts.append(owner_class.__qualname__)
    if isinstance(function, FunctionType) and "<" in function.__qualname__:
        if function.__name__ == LAMBDA:
            parts.append(vocabulary(function.__code__, read_constants))
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # the variable has no value yet
                if inspect.isfunction(cell.cell_contents):
                    parts.append(cell.cell_contents.__qualname__)
    location = location_of(function)
    return f"{location} {blake2b(repr(parts).encode(), digest_size=6).hexdigest()}" if parts else location


def names_in(function: Callable[..., Any]) -> set[str]:
    """Returns the bare name of a function, or for a lambda the names of all that it may call."""
    if isinstance(function, FunctionType) and function.__name__ == LAMBDA:
        return mentioned_in(function)
    return {name_of(function).rpartition(".")[2]}


def mentioned_in(function: FunctionType) -> set[str]:
    """Returns the global names, attributes and free variables that a function's code refers to."""
    return {name for code in walk_code(function.__code__) for name in code.co_names + code.co_freevars}


def exists(location: str) -> bool:
    """Returns whether a function is defined at this location. An alias of a renamed or moved one does not count."""
    outer, is_local, _ = location.partition(".<locals>.")
    function = _import_or_none(outer)
    name = location.partition(":")[2]
    if not is_local:
        return function is not None and location_of(function) == location
    code = getattr(inspect.unwrap(function), "__code__", None) if function is not None else None
    return code is not None and any(nested_code.co_qualname == name for nested_code in walk_code(code))


def reference(function: Callable[..., Any]) -> str:
    """Returns the path by which other processes can import the function. Empty if it has none, as for a lambda."""
    path = location_of(function)
    if _import_or_none(path) is function:
        return path
    return current().workers.find_import_path(function)


def function_at(path: str) -> Callable[..., Any]:
    """Returns the function at an import path. Raises NeedsNewerCode if there is none, as during a deploy. Raises
    PostroomError unless the application defines it: write access to the broker must not allow calling any library."""
    if _is_own(path):
        function: Callable[..., Any] | None = _import_or_none(path)
        if function is None:
            raise NeedsNewerCode(f"there is no function {path} here")
        # The application may only have imported it.
        if location_of(function) == path or _is_own(reference(function)):
            return function
    raise PostroomError(f"{path} is not a function of this application, so it cannot be a step")


def _is_own(path: str) -> bool:
    return bool(path) and is_own_package(path.partition(":")[0].partition(".")[0])


def _import_or_none(path: str) -> Any:
    try:
        return resolve_name(path)
    except ImportError, AttributeError, ValueError:
        return None


def check(function: object, may_be_async: bool) -> None:
    """Raises DeclarationError if the object is not callable, or if it is async and ``may_be_async`` is false."""
    if isinstance(function, partial):
        function = function.func
    if callable(function) and (may_be_async or not is_async(function)):
        return
    name = getattr(function, "__qualname__", None) or f"{function!r:.80}"
    if not callable(function):
        if inspect.iscoroutine(function):
            function.close()
        raise DeclarationError(
            f"a step is a function, and this is {name}. Give the function itself, and not what it returns: "
            "run.step(charge, order), or run.all(partial(charge, order))"
        )
    raise DeclarationError(f"{name} is async, so it can only be a step of an async flow: write async def there too")


def is_async(function: Callable[..., Any]) -> bool:
    if type(function) is FunctionType:
        return inspect.iscoroutinefunction(function)
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)


@lru_cache(1000)
def _parameter_type(function: Callable[..., Any], name: str) -> ValueType:
    """Returns the type of a parameter. For ``*args`` and ``**kwargs``, it is that of one item. An annotation
    that cannot be read, as under ``TYPE_CHECKING``, counts as none."""
    try:
        hint = type_hint(function, name)
        if hint is Any or isinstance(hint, TypeVar | ParamSpecArgs | ParamSpecKwargs):
            return ANY
        if not is_vague(hint):
            hint = type_hint(function, name, include_extras=True)
        return ValueType(hint)
    except UNREADABLE:
        return ANY
    except DeclarationError as error:
        if _signature(function).parameters[name].kind in _VARIADIC:
            return ANY
        raise DeclarationError(f"the parameter {name!r} of step {name_of(function)}: {error}") from error


def result_type(function: Callable[..., Any]) -> ValueType:
    """Returns the type of the function's result. No annotation is refused, because the flow may never use a result
    that cannot be JSON, such as a Django model."""
    try:
        if isinstance(function, partial) or not hasattr(function, "__qualname__"):
            return _unchecked(function.func if isinstance(function, partial) else type(function).__call__)
        return _annotated_result_type(function)
    except TypeError:  # It cannot be hashed, or has no annotations.
        return ANY


@lru_cache(1000)
def _annotated_result_type(function: Callable[..., Any]) -> ValueType:
    try:
        hint = type_hint(function, "return", _MISSING)
    except UNREADABLE as error:
        return RecordedClasses(Any, f"the return annotation of {name_of(function)} cannot be read: {error}")
    return ANY if hint is _MISSING else value_type(hint)


@lru_cache(1000)
def _unchecked(function: Callable[..., Any]) -> ValueType:
    annotated = result_type(function)
    return annotated if isinstance(annotated, RecordedClasses) else UncheckedType(annotated)


def result_type_of_handler(handler: Any) -> ValueType:
    """Returns the type that decodes the results of another queue's handler, without enforcing its annotation."""
    return _unchecked(getattr(handler, "function", None) or getattr(handler, "consume", handler))


_signature = lru_cache(1000)(signature)


def typed(
    function: Callable[..., Any], args: Sequence[Any], kwargs: dict[str, Any], shape: Any
) -> inspect.BoundArguments:
    """Converts JSON arguments to the types in the function's annotations, or else to those in their ``shape``. Raises
    TypeError if they do not fit its signature, and BadBody if they do not fit the types."""
    function_signature = _signature(function)
    if shape is not msgspec.UNSET:
        args, kwargs = apply_shape([args, kwargs], shape)
    bound = function_signature.bind(*args, **kwargs)
    notes = shape.get(_NOTES, {}) if isinstance(shape, dict) else {}

    def decoded(place: str, parameter_type: ValueType, value: Any) -> Any:
        if parameter_type is ANY and place not in notes:
            return value
        body, value_shape = ANY.encode_unchecked(value, sys.maxsize, "the argument")
        value = parameter_type.decode(body, value_shape)
        return parameter_type.restore(value, body, notes[place]) if place in notes else value

    _convert_arguments(function, bound, decoded)
    return bound


def _convert_arguments(
    function: Callable[..., Any], bound: inspect.BoundArguments, convert: Callable[[str, ValueType, Any], Any]
) -> None:
    """Replaces each argument by what ``convert`` returns for its place in the call, its type and its value."""
    for name, value in bound.arguments.items():
        value_type = _parameter_type(function, name)
        kind = bound.signature.parameters[name].kind
        if kind is inspect.Parameter.VAR_POSITIONAL:
            bound.arguments[name] = tuple(convert(str(index), value_type, item) for index, item in enumerate(value))
        elif kind is inspect.Parameter.VAR_KEYWORD:
            bound.arguments[name] = {key: convert(key, value_type, item) for key, item in value.items()}
        else:
            bound.arguments[name] = convert(name, value_type, value)


def portable_arguments(
    function: Callable[..., Any], args: Sequence[Any], kwargs: dict[str, Any]
) -> tuple[list[Any], dict[str, Any]]:
    """Returns ``[args, kwargs]`` of a parallel step in a form that ``as_json`` accepts, and what to add to their
    shape. The plain values that the function takes as secrets are encrypted. Raises WrongReply if an argument does
    not fit its annotation, or would change."""
    try:
        bound = _signature(function).bind(*args, **kwargs)
        for name in bound.arguments:
            _parameter_type(function, name)
    except TypeError, ValueError, DeclarationError:  # The step's handler reports this.
        return [args, kwargs], {}
    notes = {}

    def portable(place: str, parameter_type: ValueType, value: Any) -> Any:
        body, shape, note = parameter_type.encode_argument(value, sys.maxsize)
        if note:
            notes[place] = note
        is_kept = parameter_type is ANY or (shape and not parameter_type.has_secrets)
        return value if is_kept else ANY.decode(body, "")

    try:
        _convert_arguments(function, bound, portable)
    except WrongReply as error:
        if unreadable := _describe_unreadable(function, bound.arguments):
            raise WrongReply(f"{error}. {unreadable}") from error
        raise
    return [bound.args, bound.kwargs], {_NOTES: notes} if notes else {}


def _describe_unreadable(function: Callable[..., Any], names: Iterable[str]) -> str:
    """Returns a sentence about the first of these parameters whose annotation cannot be read, if there is one."""
    for name in names:
        try:
            type_hint(function, name)
        except UNREADABLE as error:
            remedy = ": import it outside `if TYPE_CHECKING`" if isinstance(error, NameError) else ""
            return f"The annotation of {name!r} cannot be read ({error}){remedy}"
    return ""


def as_json(value: Any) -> Any:
    """Returns a value in a form that any queue can encode, even if it contains pydantic models."""
    return msgspec.json.decode(encode_result(value, sys.maxsize))
