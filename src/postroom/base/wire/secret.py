"""``Secret``, and how it and pydantic's secret types are found in annotations and values."""

import sys
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import lru_cache, partial
from typing import Any, Final, get_args, get_origin

lazy from pydantic_core import core_schema

from postroom.base.masking import MASK, job_secrets
from postroom.base.system.annotations import field_types
from postroom.base.system.libraries import imported
from postroom.errors import SettingsError

from .records import attributes_of

SET_A_KEY: Final = "set encryption_keys (POSTROOM_ENCRYPTION_KEYS) to a key from Fernet.generate_key()"

_RECORD_MARKERS: Final = (
    "__struct_fields__",
    "__dataclass_fields__",
    "__attrs_attrs__",
    "__required_keys__",
    "_fields",
)
"""A class with one of these attributes has annotated fields."""
_reads: Final[ContextVar[list[Any] | None]] = ContextVar("secret_reads", default=None)


class Secret:
    """A text that is stored encrypted and shown masked, such as a password or a token. It needs the setting
    ``encryption_keys``. pydantic's ``SecretStr``, ``SecretBytes`` and ``Secret[T]`` are treated in the same way.

    Annotate a parameter, a field or a result with it. ``enqueue`` then accepts a ``Secret`` or a plain text.

    Args:
        value: The text.
    """

    __slots__ = ("_value",)

    def __init__(self, value: str) -> None:
        if not isinstance(value, str):
            raise TypeError(f"a Secret holds a text, and this is of type {type(value).__name__}")
        self._value = value

    def get_secret_value(self) -> str:
        """Returns the text."""
        _note_read(self)
        job_secrets.note(self._value)
        return self._value

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Secret) and self._value == other._value

    def __hash__(self) -> int:
        return hash(self._value)

    def __str__(self) -> str:
        return MASK

    def __repr__(self) -> str:
        return f"Secret({MASK!r})"

    @classmethod
    def __get_pydantic_core_schema__(cls, source: Any, handler: Any) -> Any:
        from_text = core_schema.no_info_after_validator_function(cls, core_schema.str_schema())
        from_python = core_schema.union_schema([core_schema.is_instance_schema(cls), from_text])
        masking = core_schema.plain_serializer_function_ser_schema(
            lambda secret, info: MASK if info.mode_is_json() else secret, info_arg=True
        )
        return core_schema.json_or_python_schema(from_text, from_python, serialization=masking)


def is_secret_type(annotation: Any) -> bool:
    cls = get_origin(annotation) or annotation
    if not isinstance(cls, type):
        return False
    types = imported("pydantic.types")
    if types is None:
        return issubclass(cls, Secret)
    generic_secret = getattr(types, "Secret", Secret)  # Older versions of pydantic lack it.
    return issubclass(cls, (Secret, types.SecretStr, types.SecretBytes, generic_secret))


def mentions_secret(annotation: Any) -> bool:
    """Returns whether an annotation has a secret type at any depth."""
    parts = [annotation]
    for part in parts:  # The list grows during the loop.
        if is_secret_type(part):
            return True
        for nested_type in _nested_types(part):
            if not any(nested_type is listed_type for listed_type in parts):
                parts.append(nested_type)
    return False


class_mentions_secret: Final = lru_cache(1000)(mentions_secret)


def _nested_types(annotation: Any) -> list[Any]:
    """Returns an annotation's arguments, the types of its fields, and the target of an alias or a ``NewType``."""
    types = [*get_args(annotation), *_field_types(get_origin(annotation) or annotation)]
    for attribute in ("__value__", "__supertype__"):
        if hasattr(annotation, attribute):
            types.append(getattr(annotation, attribute))
    return types


def _field_types(cls: Any) -> list[Any]:
    if not isinstance(cls, type):
        return []
    if hasattr(cls, "model_fields"):
        return [field.annotation for field in cls.model_fields.values()]
    if any(hasattr(cls, name) for name in _RECORD_MARKERS):
        return field_types(cls)
    return []


def secrets_in(value: Any) -> Iterator[Any]:
    """Yields the secrets in a decoded value."""
    stack = [value]
    while stack:
        part = stack.pop()
        if is_secret_type(type(part)):
            yield part
        elif isinstance(part, dict):
            stack += [*part, *part.values()]
        elif isinstance(part, list | tuple | set | frozenset | deque):
            stack += part
        else:
            stack += attributes_of(part).values()


def mask_in_errors(value: Any) -> None:
    """Has the secrets in a decoded value masked in the errors and the log of the current job, if there is one."""
    if job_secrets.is_in_job():
        for secret in secrets_in(value):
            if not is_masked(secret):
                mask_content_in_errors(secret.get_secret_value())


def mask_content_in_errors(content: Any) -> None:
    """Does that for what a secret holds. If it is a collection or a record, each of its values is masked."""
    parts = [content]
    for part in parts:  # The list grows during the loop.
        if isinstance(part, str | bytes):
            job_secrets.note(part)
        elif isinstance(part, dict):
            parts += part.values()
        elif isinstance(part, list | tuple | set | frozenset | deque):
            parts += part
        elif attributes := attributes_of(part):
            parts += attributes.values()
        elif part is not None and not isinstance(part, bool):
            job_secrets.note(str(part))


@contextmanager
def watch_reads(value: Any) -> Iterator[list[Any]]:
    """Yields a list of the secrets whose values are read meanwhile. It changes pydantic's secrets in ``value``."""
    for secret in secrets_in(value):
        if not isinstance(secret, Secret) and "get_secret_value" not in vars(secret):
            secret.get_secret_value = partial(_read_watched, secret, secret.get_secret_value)
    reads: list[Any] = []
    token = _reads.set(reads)
    try:
        yield reads
    finally:
        _reads.reset(token)


def _read_watched(secret: Any, read: Callable[[], Any]) -> Any:
    _note_read(secret)
    return read()


def _note_read(secret: Any) -> None:
    reads = _reads.get()
    if reads is not None:
        reads.append(secret)


def guard_masked(value: Any) -> None:
    """Makes each of pydantic's secrets in the value raise when it is read, if only its mask has arrived."""
    for secret in secrets_in(value):
        if not isinstance(secret, Secret) and "get_secret_value" not in vars(secret):
            content = secret.get_secret_value()
            if content in (MASK, MASK.encode()):
                secret.get_secret_value = _MaskedValue(content)


class _MaskedValue:
    """Replaces ``get_secret_value`` of a secret that has lost its value, and raises when the application calls it."""

    def __init__(self, mask: str | bytes) -> None:
        self._mask = mask

    def __call__(self) -> str | bytes:
        # pydantic calls this to compare, print and dump a secret, which a job that never reads it may do.
        if sys._getframe(1).f_globals.get("__name__", "").startswith("pydantic."):
            return self._mask
        raise SettingsError(
            f"this secret was stored as asterisks, so its value is lost: {SET_A_KEY}, pass the secret itself and not "
            "a dump of its model, and enqueue the job again"
        )


def is_masked(secret: Any) -> bool:
    """Returns whether ``guard_masked`` has found that this secret has lost its value."""
    return isinstance(secret.get_secret_value, _MaskedValue)


def is_only_mask(secret: Any) -> bool:
    """Returns whether a secret was made from the asterisks that people see in its place."""
    return is_masked(secret) or secret.get_secret_value() == MASK
