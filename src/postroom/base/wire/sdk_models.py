"""Reads the pydantic models of SDKs such as OpenAI's and Anthropic's when they fail their own validation.

These SDKs do not validate a server's reply, so a required field may be None, and a ``Literal`` may have a value that
is newer than the SDK. They override ``model_construct`` to build nested models, and so such a model is built here.
"""

from typing import Any, Literal, get_args, get_origin

from postroom.base.system.libraries import imported

from .records import field_names
from .round_trip.expected import ExpectedType, expected_fields


def mentions_sdk_model(expected: ExpectedType) -> bool:
    return any(map(_is_sdk_model, expected.reachable_classes))


def construct_sdk_models(data: Any, expected: ExpectedType) -> Any:
    """Returns parsed JSON in which the dumps of such models are models again. The rest has yet to be validated."""
    if isinstance(data, list):
        return [construct_sdk_models(item, expected.child(position)) for position, item in enumerate(data)]
    if not isinstance(data, dict):
        return data
    models = [member for member in expected.members if _is_sdk_model(member) and _is_dump(data, member)]
    if models:
        model = max(models, key=lambda candidate: _rate_match(data, candidate))
        aliases: dict[Any, str] = {name: field.alias for name, field in model.model_fields.items() if field.alias}
        return model.model_construct(**{aliases.get(key, str(key)): value for key, value in data.items()})
    fields: dict[str, ExpectedType] = {}
    for member in expected.members:
        if isinstance(member, type) and field_names(member):
            fields |= expected_fields(member)
    return {key: construct_sdk_models(value, fields.get(key) or expected.child(key)) for key, value in data.items()}


def _is_sdk_model(cls: Any) -> bool:
    pydantic = imported("pydantic")
    if pydantic is None or not isinstance(cls, type) or not issubclass(cls, pydantic.BaseModel):
        return False
    model: Any = cls
    return not model.model_construct.__module__.startswith("pydantic.")


def _is_dump(data: dict[str, Any], model: Any) -> bool:
    """Returns whether the data has all required fields. A dump has them even if the server has left them out."""
    required_fields = {name: field for name, field in model.model_fields.items() if field.is_required()}
    return all(name in data or field.alias in data for name, field in required_fields.items())


def _rate_match(data: dict[str, Any], model: Any) -> tuple[int, int]:
    """Ranks the members of a union by their matching ``Literal`` fields, and then by the names of their fields."""
    matching_literals = 0
    for name, field in model.model_fields.items():
        if get_origin(field.annotation) is Literal and data.get(name) in get_args(field.annotation):
            matching_literals += 1
    differing_names = data.keys() ^ model.model_fields.keys()
    return matching_literals, -len(differing_names)
