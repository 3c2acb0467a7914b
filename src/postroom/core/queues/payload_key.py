"""Reads the key of ``order_by``, ``unique_by``, ``limit_by`` or ``fair_by`` from a payload."""

from collections.abc import Callable, Mapping
from typing import Any, Final

from postroom.base.masking import MASK
from postroom.base.system.annotations import field_hints
from postroom.base.wire import encryption
from postroom.base.wire.codec import BadBody, Codec, name_of
from postroom.base.wire.key_text import KEY_TYPES, NoKey, key_of, secret_prefix, text_of
from postroom.base.wire.secret import mentions_secret, watch_reads
from postroom.base.wire.stored_keys import WHOLE_PAYLOAD, KeySource
from postroom.errors import DeclarationError, WrongPayload, did_you_mean

from .declared_payload import DeclaredPayload
from .key_fields import annotation_of, can_be_key, field_value, key_field, typed_items

type KeyOption[P] = str | tuple[str, ...] | Callable[[P], object]
"""The name of a field, a tuple of such names, or a function of the payload."""

_MISSING: Final = object()


class PayloadKey:
    """Extracts a key from payloads. ``option`` names the queue's option in error messages. Raises
    DeclarationError."""

    def __init__(self, queue: str, option: str, by: KeyOption[Any], payload: DeclaredPayload) -> None:
        self._queue = queue
        self._option = option
        self._function: Callable[[Any], object] | None = None
        self._fields: tuple[str, ...] = ()
        if isinstance(by, str):
            self._fields = (by,)
        elif callable(by):
            self._function = by
        else:
            self._fields = tuple(by)
        self.name: str = ",".join(self._fields) if self._fields else getattr(by, "__qualname__", type(by).__name__)
        """The name of the fields or the function."""
        payload.check(self.check)

    def check(self, payload: Any) -> None:
        """Raises DeclarationError if the type ``payload`` is known to lack one of the key's fields, or if no value of
        such a field is a key."""
        for name in self._fields:
            if name != WHOLE_PAYLOAD:
                check_field(self._queue, self._option, name, payload)
            annotation = annotation_of(payload, name)
            if not can_be_key(annotation):
                subject = "the payload" if name == WHOLE_PAYLOAD else repr(name)
                raise DeclarationError(
                    f"queue {self._queue!r}: {self._option} names {subject}, which is of type {name_of(annotation)}. "
                    f"A key is {KEY_TYPES}: name another field, or give a function that returns one of these"
                )

    def source(self, payload: Any, defaults: Mapping[str, Any]) -> KeySource | None:
        """Returns how a consumer reads the key from stored payloads of this type, or None if a function computes it.
        ``defaults`` are those of a job's parameters."""
        if not self._fields:
            return None
        fields = tuple(key_field(payload, name, defaults) for name in self._fields)
        is_secret = any(mentions_secret(annotation_of(payload, name)) for name in self._fields)
        return KeySource(fields, secret_prefix=secret_prefix() if is_secret else "")

    def key(self, payload: Any, *, has_secrets: bool = False) -> str:
        """Returns the key of a decoded payload, which must not be used for anything else if it ``has_secrets``.
        Raises WrongPayload if it has no key. Exceptions of the key function pass through."""
        try:
            if self._function is None:
                return key_of(self._value_in(payload))
            if has_secrets:
                return _key_beside_secrets(self._function, payload)
            return key_of(self._function(payload))
        except NoKey as error:
            raise WrongPayload(
                f"the payload for queue {self._queue!r} has no key for {self._option}: {self.name} {error}"
            ) from None

    @encryption.clears_frames
    def key_for_value(self, value: Any, codec: Codec[Any], *, is_typed: bool) -> str:
        """Returns the key of the payloads in which the fields, or the function, have this value. With ``is_typed``,
        the value is an operator's text. Raises NoKey."""
        if self._function is not None:
            return self._key_for_result(value, codec)
        annotations = [annotation_of(codec.type, name) for name in self._fields]
        if len(annotations) == 1:
            return key_of(field_value(annotations[0], value, is_typed=is_typed))
        items = typed_items(value) if is_typed else value
        if not isinstance(items, tuple | list) or len(items) != len(annotations):
            form = "a JSON list" if is_typed else "a tuple"
            raise NoKey(f"has the fields {', '.join(self._fields)}; give {form} with a value for each")
        pairs = zip(annotations, items, strict=True)
        return key_of([field_value(annotation, item, is_typed=is_typed) for annotation, item in pairs])

    def _key_for_result(self, value: Any, codec: Codec[Any]) -> str:
        if isinstance(value, dict):
            try:
                payload = codec.decode(codec.encode(self._queue, value))
            except WrongPayload, BadBody:
                raise NoKey("is a dict, but not one with the arguments of a call") from None
            return self.key(payload, has_secrets=codec.has_secrets)
        if codec.has_secrets:  # Only a call of the function shows whether its result depends on a secret.
            raise NoKey(
                "comes from a function that may read a secret; give set_limits a dict of a call's arguments as the "
                f"key, or name a field in {self._option}"
            )
        return key_of(value)

    def _value_in(self, payload: Any) -> Any:
        if len(self._fields) == 1:
            return _field_in(payload, self._fields[0])
        return [_field_in(payload, name) for name in self._fields]


def check_field(queue: str, option: str, name: str, payload: Any) -> None:
    """Raises DeclarationError if the type ``payload`` is known to lack the field that an option names."""
    # Without the names, a wrong field is noticed at a publish.
    fields = list(field_hints(payload) or ()) if isinstance(payload, type) else []
    if fields and name not in fields:
        raise DeclarationError(
            f"queue {queue!r}: {option} is {name!r}, which is not a field of its payload{did_you_mean(name, fields)}"
        )


def _field_in(payload: Any, name: str) -> Any:
    if name == WHOLE_PAYLOAD:
        return payload
    value = payload.get(name, _MISSING) if isinstance(payload, dict) else getattr(payload, name, _MISSING)
    if value is _MISSING:
        raise NoKey("is missing")
    return value


@encryption.clears_frames
def _key_beside_secrets(function: Callable[[Any], object], payload: Any) -> str:
    """Returns the key that a function computes. It is itself a secret if the function has read one. Raises NoKey."""
    with watch_reads(payload) as reads:
        value = function(payload)
    if MASK in text_of(value):
        raise NoKey(
            "has the asterisks that stand for a secret, which are the same for all: return the secret itself, or a "
            "tuple that has it"
        )
    return key_of(value, is_secret=bool(reads))
