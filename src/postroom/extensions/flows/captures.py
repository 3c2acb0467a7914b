"""Tells apart the calls of one lambda, inner function or bound method, which get their data without arguments.

A checkpoint has a hash of each immutable value and each model's key that its function has captured. A value that is
the same in all calls, such as a start time, tells no call from another, and may differ in the next replay. So a
variable must match only if it *varies*: if it has differed between two calls in one run, or a loop is assigning it.

A time also varies if a loop reads the clock. So it must match only where it is the time of another checkpoint.
"""

import inspect
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from functools import partial
from hashlib import blake2b
from pathlib import PurePath
from types import FunctionType, ModuleType, NoneType
from typing import Any, Final
from uuid import UUID

from msgspec import Struct, field

from postroom.base.system.libraries import imported
from postroom.base.wire.records import fields_of

from .bytecode import loop_values
from .fingerprint import Details

_TIME: Final = "~"
"""Begins the hash of a value that may have been read from a clock."""
_TIMES: Final = (float, date, time, timedelta)
_SCALARS: Final = (str, bytes, NoneType, Decimal, UUID, Enum, PurePath, Fraction, complex, range)


class Captured(Struct, frozen=True):
    """What one call has captured, by the variables' names. ``varying`` are those that have varied up to this call."""

    values: dict[str, Any] = {}
    hashes: dict[str, str] = {}
    varying: frozenset[str] = frozenset()


NOTHING: Final = Captured()


class _Function(Struct):
    """What is known about the calls of one function. ``first`` has the hashes of its first call in this run, and
    ``times`` those of the times in its checkpoints. ``unmatched`` names, for a variable, a checkpoint that was used
    although it has another value there."""

    first: dict[str, str] | None = None
    varying: set[str] = field(default_factory=set)
    times: set[tuple[str, str]] = field(default_factory=set)
    unmatched: dict[str, str] = field(default_factory=dict)


class Captures:
    """Compares the calls of one replay with checkpoints. A ``function`` is the identity in ``Details.function``."""

    def __init__(self, checkpoints: Iterable[Details]) -> None:
        self._functions: defaultdict[str, _Function] = defaultdict(_Function)
        self._hashes: dict[int, tuple[object, str]] = {}  # of collections, which many calls may capture
        for details in checkpoints:
            known = self._functions[details.function]
            known.varying.update(details.varying)
            known.times.update(item for item in details.captured.items() if item[1].startswith(_TIME))

    def of_call(self, function: str, target: Callable[..., Any]) -> Captured:
        """Returns what the next call of a function has captured."""
        values = dict(_variables_of(target, set()))
        hashes = {name: digest for name, value in values.items() if (digest := self._hash_or_empty(value))}
        if not hashes:
            return NOTHING
        known = self._functions[function]
        if known.first is None:
            known.first = hashes
        known.varying.update(name for name, digest in hashes.items() if known.first.get(name, digest) != digest)
        return Captured(values, hashes, frozenset(known.varying))

    def difference(self, captured: Captured, checkpoint: Details) -> str:
        """Returns a variable which shows that the checkpoint is that of another call, or an empty string."""
        names = self._differing(captured, checkpoint)
        if not names:
            return ""
        varying = self._functions[checkpoint.function].varying
        if varying.isdisjoint(names):
            assigned = {id(value) for value in loop_values()}
            return next((name for name in names if id(captured.values[name]) in assigned), "")
        return next(name for name in names if name in varying)

    def note_match(self, captured: Captured, checkpoint: Details, step: str) -> None:
        for name in self._differing(captured, checkpoint):
            self._functions[checkpoint.function].unmatched.setdefault(name, step)

    def find_wrong_match(self, function: str) -> tuple[str, str] | None:
        """Returns a used checkpoint and a variable in which it differs from its call, if that has varied since."""
        known = self._functions[function]
        return next(((step, name) for name, step in known.unmatched.items() if name in known.varying), None)

    def _differing(self, captured: Captured, checkpoint: Details) -> list[str]:
        times = self._functions[checkpoint.function].times
        return [
            name
            for name, digest in captured.hashes.items()
            if checkpoint.captured.get(name, digest) != digest
            if not digest.startswith(_TIME) or (name, digest) in times
        ]

    def _hash_or_empty(self, value: object) -> str:
        try:
            return self._hash(value)
        except RecursionError:
            return ""

    def _hash(self, value: object) -> str:
        """Returns the hash of an immutable value or of a model's key, and an empty string for anything else."""
        if issubclass(type(value), _TIMES):
            return _TIME + _digest(repr(value))
        if issubclass(type(value), _SCALARS):
            return _digest(repr(value))
        if issubclass(type(value), int):
            return _digest(f"{value:x}")  # ``repr`` refuses huge numbers.
        if (key := _key_of_model(value)) is not None:
            return _digest(f"{type(value).__name__} {key!r}")
        if id(value) not in self._hashes and (parts := _immutable_parts(value)) is not None:
            self._hashes[id(value)] = value, self._combined(parts, is_ordered=not isinstance(value, frozenset))
        return self._hashes.get(id(value), (value, ""))[1]

    def _combined(self, parts: Iterable[object], is_ordered: bool) -> str:
        """Returns the hash of a collection, in which times count only if it has nothing else."""
        hashes = list(filter(None, map(self._hash, parts)))
        if not is_ordered:
            hashes.sort()
        others = [digest for digest in hashes if not digest.startswith(_TIME)]
        if hashes and not others:
            return _TIME + _digest(" ".join(hashes))
        return _digest(" ".join(others))


def _variables_of(target: object, visited: set[int]) -> Iterator[tuple[str, Any]]:
    """Yields the names and values that a callable has captured, also through the inner functions that it calls."""
    if id(target) in visited:
        return
    visited.add(id(target))
    for name, value in _own_variables(target):
        if type(value) in (FunctionType, partial) or inspect.ismethod(value):
            yield from ((f"{name}.{inner}", part) for inner, part in _variables_of(value, visited))
        else:
            yield name, value


def _own_variables(target: Any) -> Iterator[tuple[str, Any]]:
    if isinstance(target, partial):
        yield "func", target.func
        yield from ((str(position), value) for position, value in enumerate(target.args))
        yield from target.keywords.items()
    elif not isinstance(target, FunctionType):
        owner = getattr(target, "__self__", None) if hasattr(target, "__qualname__") else target
        if owner is not None and not isinstance(owner, ModuleType):
            yield "self", owner
    elif "<" in target.__qualname__:
        code = target.__code__
        for name, cell in zip(code.co_freevars, target.__closure__ or (), strict=True):
            with suppress(ValueError):  # The variable has no value yet.
                yield name, cell.cell_contents
        yield from zip(
            reversed(code.co_varnames[: code.co_argcount]), reversed(target.__defaults__ or ()), strict=False
        )
        yield from (target.__kwdefaults__ or {}).items()


def _key_of_model(value: Any) -> object:
    """Returns the primary key of a saved model of Django or SQLAlchemy, or None. It sends no query."""
    django_models = imported("django.db.models")
    if django_models is not None and issubclass(type(value), django_models.Model):
        return None if value.pk is None else str(value.pk)
    sqlalchemy = imported("sqlalchemy")
    if sqlalchemy is not None and hasattr(type(value), "__mapper__"):
        return sqlalchemy.inspect(value).identity
    return None


def _immutable_parts(value: Any) -> Iterable[object] | None:
    """Returns the items or fields of an immutable collection or record, and None for anything else."""
    cls = type(value)
    if issubclass(cls, tuple | frozenset):
        return list(value)
    if issubclass(cls, frozendict):
        return list(value.items())
    is_frozen = (
        getattr(getattr(cls, "__dataclass_params__", None), "frozen", False)
        or getattr(getattr(cls, "__struct_config__", None), "frozen", False)
        or (hasattr(cls, "model_fields") and cls.model_config.get("frozen", False))
    )
    return fields_of(value).values() if is_frozen else None


def _digest(text: str) -> str:
    return blake2b(text.encode("utf-8", "surrogatepass"), digest_size=6).hexdigest()
