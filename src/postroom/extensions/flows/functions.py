"""Inspects the functions of steps: their import paths, and the types of their arguments and results."""

import inspect
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from hashlib import blake2b
from pkgutil import resolve_name
from typing import Any, Final, get_type_hints

import msgspec

from postroom.errors import DeclarationError, PostroomError
from postroom.queues import project
from postroom.queues.signals import NeedsNewerCode
from postroom.wire.codec import Codec

_encode = msgspec.json.Encoder(enc_hook=lambda value: type(value).__qualname__, order="deterministic").encode


def reference(function: Callable[..., Any]) -> str:
    """Returns the function's import path, such as ``shop.flows:charge``. Empty if it has none, as for a lambda."""
    path = f"{getattr(function, '__module__', '')}:{getattr(function, '__qualname__', '')}"
    return path if _found(path) is function else ""


def exists(path: str) -> bool:
    """Returns whether a function is still defined at this import path. An alias of a renamed one does not count."""
    found, name = _found(path), path.partition(":")[2]
    return found is not None and getattr(found, "__qualname__", name) == name


def function_at(path: str) -> Callable[..., Any]:
    """Returns the function at an import path. Raises NeedsNewerCode if there is none, as during a deploy. Raises
    PostroomError unless the application defines it: write access to the broker must not allow calling any library."""
    if project.is_own(path.partition(":")[0].partition(".")[0]):
        function: Callable[..., Any] | None = _found(path)
        if function is None:
            raise NeedsNewerCode(f"there is no function {path} here")
        if reference(function) == path:  # otherwise the application has only imported it
            return function
    raise PostroomError(f"{path} is not a function of this application, so it cannot be a step")


def _found(path: str) -> Any:
    try:
        return resolve_name(path)
    except (ImportError, AttributeError, ValueError):
        return None


def digest(function: str, arguments: Any) -> str:
    """Returns the fingerprint of a call: the function's import path, and a hash of the arguments. For an argument
    that is not JSON, only its type is hashed."""
    return f"{function} {blake2b(_encode(arguments), digest_size=12).hexdigest()}"


@lru_cache(1000)
def _type(function: Callable[..., Any], name: str) -> Codec[Any]:
    """Returns the codec for a parameter's annotation, or for that of the result if ``name`` is ``return``."""
    try:
        hints = get_type_hints(function)
    except NameError as error:
        raise DeclarationError(f"the annotations of {function.__qualname__} cannot be read: {error}") from error
    try:
        return Codec(hints[name]) if name in hints else ANY
    except DeclarationError as error:
        what = "result" if name == "return" else f"parameter {name!r}"
        raise DeclarationError(f"the {what} of step {function.__qualname__}: {error}") from error


ANY: Final[Codec[Any]] = Codec(Any)
"""The codec for parameters and results without an annotation."""


def check(function: object) -> None:
    """Raises DeclarationError if the object cannot be called as a step."""
    if isinstance(function, partial):
        function = function.func
    name = getattr(function, "__qualname__", None) or f"{function!r:.80}"
    if not callable(function):
        raise DeclarationError(
            f"a step is a function, and this is {name}. Give the function itself, and not what it returns: "
            "run.step(charge, order), or run.all(partial(charge, order))"
        )
    if inspect.iscoroutinefunction(function):
        raise DeclarationError(f"{name} is async, and the steps of a flow are plain functions")


def result_type(function: Callable[..., Any]) -> Codec[Any]:
    """Returns the codec for the function's result. Raises DeclarationError if its type cannot be JSON."""
    try:
        return _type(function, "return")
    except TypeError:  # it cannot be hashed
        return ANY


def typed(function: Callable[..., Any], args: Sequence[Any], kwargs: dict[str, Any]) -> inspect.BoundArguments:
    """Converts JSON arguments to the types in the function's annotations. Raises TypeError if they do not fit its
    signature, and BadBody if they do not fit the types."""
    signature = inspect.signature(function)
    bound = signature.bind(*args, **kwargs)
    for name, value in bound.arguments.items():
        if signature.parameters[name].kind not in (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD):
            bound.arguments[name] = _type(function, name).convert(value)
    return bound
