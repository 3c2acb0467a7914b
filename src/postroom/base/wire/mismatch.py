"""Describes why a payload does not match its type, without quoting the payload, because the text is logged."""

import re
from collections.abc import Iterator
from typing import Any, Final

lazy from pydantic_core import PydanticKnownError

MAX_PROBLEMS: Final = 5

_QUOTED_BY_MSGSPEC: Final = re.compile(r"^(Invalid (?:enum )?value) .*?( - at `[^`]*`)?$", re.DOTALL)
_QUOTED_BY_PYDANTIC: Final = frozenset({"error", "reason", "tag", "tz_actual"})
"""The placeholders of pydantic's messages that can hold a part of the input."""


def describe_msgspec_error(error: Exception) -> str:
    """Returns the message of a msgspec error without the value that it quotes."""
    return _QUOTED_BY_MSGSPEC.sub(r"\1\2", str(error))


def describe_pydantic_error(error: Any, schema: Any) -> str:
    """Returns one line that names the fields of a pydantic ``ValidationError``, and what is wrong with each.
    ``schema`` is the type's core schema. A key that it does not know belongs to the payload, and is left out."""
    schema_names = set(_schema_names(schema))
    problems = []
    for problem in error.errors(include_input=False, include_url=False)[:MAX_PROBLEMS]:
        location = _format_location(problem["loc"], schema_names)
        problems.append(f"{location}: {_describe_problem(problem)}")
    if error.error_count() > MAX_PROBLEMS:
        problems.append(f"and {error.error_count() - MAX_PROBLEMS} more")
    return "; ".join(problems)


def _format_location(location: tuple[str | int, ...], schema_names: set[str]) -> str:
    parts = []
    for part in location:
        if isinstance(part, int) or part in schema_names:
            parts.append(str(part))
        else:
            parts.append("…")
    return ".".join(parts) or "the payload"


def _describe_problem(problem: dict[str, Any]) -> str:
    error_type = problem["type"]
    context = problem.get("ctx")
    if error_type not in ("value_error", "assertion_error"):
        if context:
            context = context | dict.fromkeys(context.keys() & _QUOTED_BY_PYDANTIC, "…")
        try:
            return PydanticKnownError(error_type, context).message().removesuffix(", …").removesuffix(": …")
        except KeyError:  # it is the application's own type of error
            pass
        except TypeError:
            return str(error_type)
    return f"A validator has refused the value ({error_type})"  # the validator's own message may quote it


def _schema_names(schema: Any) -> Iterator[str]:
    """Yields the strings in a core schema, among which are its fields, aliases and tags, and its classes' names."""
    if isinstance(schema, str):
        yield schema
    elif isinstance(schema, type):
        yield schema.__name__
    elif isinstance(schema, dict):
        yield from _schema_names(list(schema.items()))
    elif isinstance(schema, list | tuple):
        for part in schema:
            yield from _schema_names(part)
