"""Rewords msgspec's errors for people who have typed a value. Logs and dead letters keep the original text."""

import re
from typing import Final

_PLACE: Final = re.compile(r"(?P<problem>.*) - at (?P<key>`key` in )?`\$(?P<path>[^`]*)`", re.DOTALL)
_WRONG_TYPE: Final = re.compile(r"Expected `(?P<expected>[^`]+)`(?:, got `\w+`|(?P<constraint>.*))")
_FIELD: Final = re.compile(r"Object (?P<problem>missing required|contains unknown) field `(?P<name>.*)`")

_TYPES: Final = {
    "bool": "true or false",
    "int": "a whole number",
    "float": "a number",
    "decimal": "a number",
    "str": "a text",
    "array": "a JSON list",
    "object": "a JSON object",
    "date": "a date such as 2027-01-31",
    "datetime": "a date and time such as 2027-01-31T09:30:00Z",
    "time": "a time such as 09:30:00",
    "duration": "a duration such as PT90S",
    "uuid": "a UUID",
    "bytes": "a text in Base64",
}
_WRONG_VALUES: Final = {
    "Invalid enum value": "one of the values that its type allows",
    "Invalid value": "one of the values that its type allows",
    "Invalid decimal string": _TYPES["decimal"],
    "Invalid RFC3339 encoded date": _TYPES["date"],
    "Invalid RFC3339 encoded datetime": _TYPES["datetime"],
    "Invalid RFC3339 encoded time": _TYPES["time"],
    "Invalid ISO8601 duration": _TYPES["duration"],
    "Invalid UUID": _TYPES["uuid"],
    "Invalid base64 encoded string": _TYPES["bytes"],
}


def in_plain_words(error: str, payload_name: str = "") -> str:
    """Returns a sentence for the message of a ``BadBody``, or that message if it is not msgspec's. ``payload_name``
    names the parameter if the payload is a single argument."""
    problem = error
    path = payload_name
    place = _PLACE.fullmatch(error)
    if place is not None:
        problem = place["problem"]
        path = (payload_name + place["path"]).removeprefix(".")
    subject = path or "the payload"
    if place is not None and place["key"]:
        subject = f"each key of {subject}"

    field = _FIELD.fullmatch(problem)
    if field is not None:
        verdict = "is missing" if field["problem"] == "missing required" else "is unknown"
        return f"{path}.{field['name']} {verdict}".removeprefix(".")
    requirement = _describe_requirement(problem)
    if requirement:
        return f"{subject} must be {requirement}"
    if place is None:
        return error
    return f"{subject} is wrong: {problem}"


def _describe_requirement(problem: str) -> str:
    wrong_type = _WRONG_TYPE.fullmatch(problem)
    if wrong_type is None:
        return _WRONG_VALUES.get(problem, "")
    expected = " or ".join(_TYPES.get(name, name) for name in wrong_type["expected"].split(" | "))
    return expected + (wrong_type["constraint"] or "")
