"""Writes pydantic models as JSON for the codec."""

from collections.abc import Iterator
from typing import Any, Final

from .records import is_pydantic

_ROUND_TRIP_FORMS: Final = (
    {"round_trip": True, "by_alias": False},
    {"round_trip": True, "by_alias": True},  # Before 2.11, pydantic reads only the aliases.
)
_ALL_FORMS: Final[tuple[dict[str, bool], ...]] = ({}, *_ROUND_TRIP_FORMS)
"""The options of ``model_dump_json``. The default comes first, because other programs may read computed fields."""


def dump_variants(model: Any, preferred: bytes | None, *, has_secrets: bool, has_sdk_models: bool) -> Iterator[bytes]:
    """Yields a model's JSON in each form that pydantic can write, the preferred one first. That is not written
    again if it is given, because writing uses up a field that is an iterator. Secrets are not yet encrypted.
    Raises RecursionError if the model is nested too deeply or contains itself."""
    forms = _ALL_FORMS
    if has_secrets:
        forms = _ROUND_TRIP_FORMS  # A computed field may contain a secret's value.
    elif preferred is not None:
        yield preferred
        forms = _ROUND_TRIP_FORMS
    for options in forms:
        if has_sdk_models:  # pydantic would warn of the fields that the SDK has not validated.
            options = {**options, "warnings": False}
        try:
            yield model.model_dump_json(**options).encode()
        except ValueError as error:
            # pydantic has no exception class for these errors.
            if "depth exceeded" in str(error) or "Circular reference detected" in str(error):
                raise RecursionError from error
            raise


def drop_subclass_fields(sent: Any, arriving: Any) -> Any:
    """Returns the payload ``sent`` without the fields that subclasses add to its models. ``arriving`` is the same
    payload after decoding. The handler would not get those fields, and they may be secret, like the password that a
    ``UserCreate`` adds to a ``UserBase``."""
    if isinstance(sent, dict) and isinstance(arriving, dict):
        result = {}
        for key, item in sent.items():
            arriving_key = key if key in arriving else str(key)
            result[key] = drop_subclass_fields(item, arriving.get(arriving_key))
        return result
    if isinstance(sent, list | tuple | set | frozenset):
        if isinstance(arriving, list | tuple) and len(sent) == len(arriving):
            return list(map(drop_subclass_fields, sent, arriving, strict=False))
        if isinstance(arriving, set | frozenset) and len(set(map(type, arriving))) == 1:
            # A set has lost the order, so one item stands for all: one that keeps extra fields, if any does.
            example = max(arriving, key=lambda item: bool(getattr(item, "model_extra", None)))
            if is_pydantic(type(example)):
                return [drop_subclass_fields(item, example) for item in sent]
    model = type(arriving)
    if not is_pydantic(model):
        return sent
    if isinstance(sent, dict):
        return drop_subclass_fields(sent, vars(arriving))
    is_subclass = model in type(sent).__mro__[1:]
    if is_subclass and not arriving.model_extra:
        return model.model_construct(**{name: getattr(sent, name) for name in model.model_fields})
    return sent
