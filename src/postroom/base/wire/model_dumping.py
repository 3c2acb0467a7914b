"""Writes pydantic models as JSON for the codec."""

from typing import Any

from .records import is_pydantic


def drop_subclass_fields(sent: Any, arriving: Any) -> Any:
    """Returns the payload ``sent`` without the fields that subclasses add to its models. ``arriving`` is the same
    payload after decoding. The handler would not get those fields, and they may be secret, like the password that a
    ``UserCreate`` adds to a ``UserBase``."""
    if isinstance(sent, dict) and isinstance(arriving, dict):
        return {
            key: drop_subclass_fields(each, arriving.get(key if key in arriving else str(key)))
            for key, each in sent.items()
        }
    if isinstance(sent, list | tuple | set | frozenset):
        if isinstance(arriving, list | tuple) and len(sent) == len(arriving):
            return list(map(drop_subclass_fields, sent, arriving))
        if isinstance(arriving, set | frozenset) and len(set(map(type, arriving))) == 1:
            # A set has lost the order, so one item stands for all: one that keeps extra fields, if any does.
            item = max(arriving, key=lambda each: bool(getattr(each, "model_extra", None)))
            return [drop_subclass_fields(each, item) for each in sent] if is_pydantic(type(item)) else sent
    model = type(arriving)
    if isinstance(sent, dict) and is_pydantic(model):
        return drop_subclass_fields(sent, vars(arriving))
    if is_pydantic(model) and model in type(sent).__mro__[1:] and not arriving.model_extra:
        return model.model_construct(**{name: getattr(sent, name) for name in model.model_fields})
    return sent
