"""Says which keys a record takes when a mapping is given in its place."""

from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import Any

import msgspec

from .records import attributes_of, field_names, is_model


def by_field_name(given: Mapping[Any, Any], record: Any) -> dict[Any, Any]:
    """Returns the items that were given for a record, with the name of its field in the place of each alias."""
    aliases = _aliases(record.__class__)
    return {aliases.get(key) or key: value for key, value in given.items()}


def unknown_keys(given: Mapping[Any, Any], record: Any) -> list[Any]:
    """Returns those of the given keys that the record has ignored. A model that validates its whole input itself may
    use any key."""
    cls: Any = type(record)
    unknown = given.keys() - _aliases(cls).keys()
    if not unknown or _takes_any_key(cls):
        return []
    if not isinstance(record, msgspec.Struct):  # A struct does not take the name of a field that it renames.
        unknown -= attributes_of(record).keys()  # These include private, excluded and extra fields.
    if is_model(record):
        unknown -= cls.model_computed_fields.keys()  # A dump has them, and the model computes them again.
    return [key for key in given if key in unknown]


@lru_cache(1000)
def _aliases(cls: Any) -> dict[Any, str]:
    """Returns the name of the field for each key that a record reads. It is empty for a key that is not the whole
    value of one field."""
    if issubclass(cls, msgspec.Struct):
        tag_field = cls.__struct_config__.tag_field
        tags = {} if tag_field is None else {tag_field: ""}
        return tags | {field.encode_name: field.name for field in msgspec.structs.fields(cls)}
    aliases = {name: name for name in field_names(cls) or ()}
    for name, field in getattr(cls, "__pydantic_fields__", {}).items():
        for first_key, *rest in _paths(field.validation_alias or name):
            aliases[first_key] = "" if rest else name
    return aliases


def _paths(alias: Any) -> Iterator[list[Any]]:
    """Yields the paths of a validation alias, which is a name, an ``AliasPath`` or an ``AliasChoices``."""
    for choice in getattr(alias, "choices", [alias]):
        yield getattr(choice, "path", [choice])


def _takes_any_key(cls: Any) -> bool:
    if getattr(cls, "__pydantic_root_model__", False) or getattr(cls, "__pydantic_custom_init__", False):
        return True
    decorators = getattr(cls, "__pydantic_decorators__", None)
    if decorators is None:
        return False
    validators = [*decorators.model_validators.values(), *decorators.root_validators.values()]
    return any(validator.info.mode != "after" for validator in validators)
