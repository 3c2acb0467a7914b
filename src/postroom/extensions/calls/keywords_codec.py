"""Validates the arguments of a job that takes ``**kwargs``. They are stored beside the others, in one JSON object."""

import inspect
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any, Final, NotRequired, Required, get_args, get_origin

from postroom.base.system.annotations import UNREADABLE, annotated_fields, extra_items_type, unreadable_annotations
from postroom.base.wire.call_details import SHAPES
from postroom.base.wire.codec import Codec
from postroom.base.wire.pydantic_types import arguments_type
from postroom.base.wire.secret import mentions_secret

from .arguments import checked_type, fields_in, payload_fields

MAX_CACHED_CODECS: Final = 256


class KeywordsCodec(Codec[Any]):
    """Keeps the fields that the TypedDict ``named`` lacks, and validates each of them as a ``keyword_type``.

    It delegates to a codec for the names that a call has, so a keyword behaves exactly like a declared parameter.
    """

    def __init__(self, named: Any, keyword_type: Any) -> None:
        super().__init__(named)
        self.has_secrets = mentions_secret(named) or mentions_secret(keyword_type)
        self._fields = annotated_fields(named)
        self._keyword_type = keyword_type
        self._codec_with = lru_cache(MAX_CACHED_CODECS)(self._new_codec)

    def encode_noted(
        self, queue: str, payload: Any, *, is_call: bool, may_drop_keys: bool = False
    ) -> tuple[bytes, Any]:
        return self._codec_for(payload).encode_noted(queue, payload, is_call=is_call, may_drop_keys=may_drop_keys)

    def restore(self, payload: Any, body: bytes, note: Any) -> Any:
        return self._codec_for(payload).restore(payload, body, note)

    def decode(self, body: bytes) -> Any:
        return self._codec_for(fields_in(body)).decode(body)

    def convert(self, data: Any) -> Any:
        return self._codec_for(data).convert(data)

    def _codec_for(self, payload: object) -> Codec[Any]:
        names = map(str, payload) if isinstance(payload, Mapping) else ()
        return self._codec_with(tuple(name for name in names if name not in self._fields and name != SHAPES))

    def _new_codec(self, keywords: tuple[str, ...]) -> Codec[Any]:
        fields = self._fields | dict.fromkeys(keywords, NotRequired[self._keyword_type])
        return Codec(arguments_type(self.type.__name__, fields))


def codec_of_job(what: str, function: Callable[..., Any], signature: inspect.Signature) -> Codec[Any]:
    """Returns the codec for a job whose last parameter is ``**kwargs``. Raises as ``payload_type`` does."""
    *named, keywords = signature.parameters.values()
    fields = payload_fields(what, function, inspect.Signature([*named, keywords.replace(kind=keywords.KEYWORD_ONLY)]))
    keyword_type = fields.pop(keywords.name)
    if getattr(get_origin(keyword_type), "__name__", "") == "Unpack":  # of typing or of typing_extensions
        (typed_dict,) = get_args(keyword_type)
        fields |= _unpacked_fields(what, typed_dict)
        keyword_type = extra_items_type(typed_dict) or Any
    checked_type(what, function, {**fields, keywords.name: keyword_type})
    return KeywordsCodec(checked_type(what, function, fields), keyword_type)


def _unpacked_fields(subject: str, typed_dict: Any) -> dict[str, Any]:
    """Returns the fields of a TypedDict, in a form that does not depend on its option ``total``."""
    try:
        fields = annotated_fields(typed_dict)
    except UNREADABLE as error:
        raise unreadable_annotations(subject, error) from error
    for name in typed_dict.__optional_keys__:
        if get_origin(fields[name]) not in (Required, NotRequired):
            fields[name] = NotRequired[fields[name]]
    return fields
