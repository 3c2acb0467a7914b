"""The base class of structs that a web application can return from an endpoint."""

from collections.abc import Iterator
from typing import Any

import msgspec
lazy from pydantic_core import core_schema


class ResponseStruct(msgspec.Struct, frozen=True):
    """A struct that FastAPI and pydantic can serialise, and that ``dict()`` converts to JSON data."""

    def __iter__(self) -> Iterator[tuple[str, Any]]:
        fields: dict[str, Any] = msgspec.to_builtins(self)
        return iter(fields.items())

    @classmethod
    def __get_pydantic_core_schema__(cls, source: Any, handler: Any) -> Any:
        fields = {
            field.name: core_schema.typed_dict_field(handler.generate_schema(field.type))
            for field in msgspec.structs.fields(cls)
        }
        shape = core_schema.typed_dict_schema(fields, cls=cls)
        as_dict = core_schema.plain_serializer_function_ser_schema(msgspec.structs.asdict, return_schema=shape)
        return core_schema.no_info_plain_validator_function(
            lambda value: msgspec.convert(value, cls), json_schema_input_schema=shape, serialization=as_dict
        )
