"""The parameters of a job, a flow or a task as the fields of a form, and its payload as their values."""

import inspect
import re
from contextlib import suppress
from datetime import datetime, time
from decimal import Decimal
from enum import Enum, Flag
from types import NoneType
from typing import Any, Final, Literal, get_args, get_origin

import msgspec

from postroom.base.system.annotations import UNREADABLE, signature, type_hint, union_members
from postroom.base.text.printable import json_escaped
from postroom.base.wire.codec import BadBody, Codec, parse_exactly, to_json
from postroom.base.wire.decimals import FINITE_NUMBER, has_typed_nan
from postroom.base.wire.plain_arguments import find_wrong_argument
from postroom.base.wire.plain_words import in_plain_words
from postroom.base.wire.pydantic_types import arguments_type
from postroom.base.wire.secret import is_secret_type
from postroom.django.task_finders import task_finders
from postroom.errors import WrongPayload
from postroom.extend import PublishOptions, find_route
from postroom.extensions.calls.arguments import SingleArgument
from postroom.extensions.calls.definition import JobDefinition
from postroom.operate.events.enqueue import declared_jobs, typed_message
from postroom.operate.events.time_range import InvalidTimeRange, parse_time

_CONTAINERS: Final[dict[int, type]] = {inspect.Parameter.VAR_POSITIONAL: list, inspect.Parameter.VAR_KEYWORD: dict}

_NAMED_KINDS = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)

_BOOLEANS: Final = {"true": True, "1": True, "false": False, "0": False}

_NUMBER: Final = re.compile(r"(?:\+|(-))?(?=\.?\d)0*(\d*)(?:\.(\d*))?([eE][+-]?\d+)?", re.ASCII)
"""A number as people write it, such as ``.5``, ``5.`` or ``+05``, none of which is JSON."""


class ArgumentField:
    """The field for one parameter. People choose a boolean, an enum or a ``Literal``. They type a text or a time
    without quotes, and any other value as JSON. Surrounding spaces count only within quotes, and in a secret."""

    def __init__(self, function: Any, parameter: inspect.Parameter) -> None:
        self.parameter = parameter
        self.name = parameter.name
        self.has_default = parameter.default is not parameter.empty
        self._container = _CONTAINERS.get(parameter.kind)
        self.is_required = not self.has_default and self._container is None
        annotation: Any = Any
        with suppress(*UNREADABLE):  # A task's annotation may name what only type checkers import.
            annotation = self._container or type_hint(function, self.name)
        self.type_name = "" if annotation is Any else _format_type(annotation)
        if annotation is Any and isinstance(parameter.default, bool):
            annotation = bool
        members = union_members(annotation)
        self._types = [member for member in members if member is not NoneType]
        self.is_boolean = self._types == [bool]
        self.is_datetime = self._types == [datetime]
        self._choices = _find_choices(members)
        self.is_secret = any(map(is_secret_type, members))
        self._takes_none = NoneType in members or parameter.default is None
        self._takes_only_text = all(map(_is_text, self._types))
        self._takes_only_numbers = all(member in (int, float, Decimal) for member in self._types)

    def parse(self, text: str) -> Any:
        """Returns the JSON data for what was typed. Raises WrongPayload."""
        text = text.replace("\r\n", "\n")  # Browsers send both characters.
        if self._takes_none and text.strip() == "null":
            return None
        if self.is_boolean and text.strip().lower() in _BOOLEANS:
            return _BOOLEANS[text.strip().lower()]
        if self.is_secret and self._takes_only_text:
            return text
        text = text.strip()
        if self._takes_only_numbers and (number := _NUMBER.fullmatch(text)):
            text = _to_json_number(number)
        try:
            value = parse_exactly(text.encode())
        except BadBody:
            if not self._takes_only_text and text.startswith(("[", "{", '"')):
                raise WrongPayload(f"the argument {self.name} is not JSON: check its quotes and brackets") from None
            value = self._complete_time(text)  # This may also be a UUID or the value of an enum.
        if self._container is not None and not isinstance(value, self._container):
            raise WrongPayload(f"the argument {self.name} must be a {self.type_name}, written as JSON")
        if self._takes_only_text and not isinstance(value, str):
            return text
        return value

    def _complete_time(self, text: str) -> str:
        """Returns a time in the one form that decoders take, and any other text as it is. Raises WrongPayload."""
        try:
            if self.is_datetime:
                return str(msgspec.to_builtins(parse_time(f"the argument {self.name}", text)))
            if self._types == [time] and ":" in text:
                return str(msgspec.to_builtins(time.fromisoformat(text.zfill(len("09:00")))))
        except InvalidTimeRange as error:
            raise WrongPayload(str(error)) from None
        except ValueError, OverflowError, OSError:
            if self.is_datetime:  # The decoder would suggest a stricter form than the form's help does.
                raise WrongPayload(
                    f"the argument {self.name} must be a date and time such as 2027-01-31 09:00"
                ) from None
        return text

    def format(self, value: Any) -> str:
        """Returns the text for which ``parse`` returns this JSON data."""
        if isinstance(value, str) and value.strip() and value.isprintable():
            with suppress(WrongPayload):
                if self.parse(value) == value:
                    return value
        text = msgspec.json.format(msgspec.json.encode(value), indent=0).decode()
        return "".join(character if character.isprintable() else json_escaped(character) for character in text)

    def list_options(self, text: str) -> list[tuple[str, str]]:
        """Returns the text and the label of each choice, or an empty list if the value is typed. The field's present
        ``text`` is always among them, because a browser would otherwise replace it with the default."""
        options = {self.format(_to_data(choice)): self.describe(choice) for choice in self._choices}
        if options and text.strip():
            options.setdefault(text, f"{text} (not one of the choices)")
        return list(options.items())

    def describe(self, value: Any) -> str:
        """Returns the label for a choice or a default. It spells a simple value as people must type it."""
        data = _to_data(value)
        if isinstance(value, Enum) and str(value.name).lower() != str(data).lower():
            return f"{value.name} ({data})"
        if isinstance(data, str | bool | None):
            return self.format(data)
        return repr(value)

    def describe_absence(self) -> str:
        if self._takes_only_text and not self._choices:
            return f'the argument {self.name} is missing. For an empty string, type ""'
        return f"the argument {self.name} is missing"


def _to_json_number(number: re.Match[str]) -> str:
    sign, whole, fraction, exponent = number.groups("")
    point = "." if fraction else ""
    return f"{sign}{whole or 0}{point}{fraction}{exponent}"


def _find_choices(members: list[Any]) -> list[Any]:
    """Returns all values of a union's members, or an empty list if they cannot be listed."""
    choices: list[Any] = []
    for member in members:
        if member is NoneType:
            choices.append(None)
        elif member is bool:
            choices += [True, False]
        elif get_origin(member) is Literal:
            choices += get_args(member)
        elif isinstance(member, type) and issubclass(member, Enum) and not issubclass(member, Flag):  # Flags combine.
            choices += list(member)
        else:
            return []
    if choices == [None] or not all(isinstance(_to_data(choice), str | int | float | None) for choice in choices):
        return []
    return choices


def _to_data(choice: Any) -> Any:
    return choice.value if isinstance(choice, Enum) else choice


def _format_type(annotation: Any) -> str:
    """Returns an annotation without the names of modules. What a ``Literal`` quotes stays as it is."""
    return re.sub(r"('[^']*')|[A-Za-z_<][\w>]*\.", r"\1", inspect.formatannotation(annotation))


def _is_text(annotation: Any) -> bool:
    annotation = getattr(annotation, "__supertype__", annotation)
    if get_origin(annotation) is Literal:
        return all(isinstance(choice, str) for choice in get_args(annotation))
    if is_secret_type(annotation):
        return all(map(_is_text, get_args(annotation)))
    return isinstance(annotation, type) and issubclass(annotation, str)


class JobSignature:
    """The parameters of a job or a flow. ``payload_name`` is the parameter whose argument is the whole payload."""

    options = PublishOptions()

    def __init__(self, definition: JobDefinition) -> None:
        self._definition = definition
        self.route = definition.route
        self.name = definition.route.label
        self.kind = "flow" if definition.is_flow else "job"
        self.payload_name = ""
        if isinstance(definition.arguments, SingleArgument) and definition.parameters:
            self.payload_name = definition.parameters[0].name

    def build_fields(self) -> list[ArgumentField]:
        return [ArgumentField(self._definition.function, parameter) for parameter in self._definition.parameters]

    def find_problems(self, arguments: dict[str, Any]) -> dict[str, str]:
        """Returns why each wrong value is wrong, by the name of its field."""
        with suppress(WrongPayload):
            typed_message(self.route, self.to_payload(arguments), self.options, original=None)
            return {}
        # The payload's decoder stops at the first wrong value.
        problems = {}
        for name in arguments.keys() - {self._find_keywords_name()}:
            annotation = type_hint(self._definition.function, name, include_extras=True)
            try:
                codec: Codec[Any] = Codec(arguments_type(name, {name: annotation}))
                body = to_json({name: arguments[name]})
                codec.decode(body)
            except BadBody as error:
                problems[name] = in_plain_words(str(error))
            else:
                if has_typed_nan(arguments[name], codec, body):
                    problems[name] = f"{name} must be {FINITE_NUMBER}"
        return problems

    def to_payload(self, arguments: dict[str, Any]) -> Any:
        """Returns the JSON data for the values of the fields. Raises WrongPayload."""
        if isinstance(self._definition.arguments, SingleArgument):
            return self._definition.arguments.payload((), arguments)
        named_values = dict(arguments)
        keywords = named_values.pop(self._find_keywords_name(), {})
        return {**keywords, **named_values}

    def to_arguments(self, payload: Any) -> dict[str, Any]:
        """Returns the values of the fields for JSON data, and those of removed parameters. Raises WrongPayload."""
        arguments = self._definition.arguments.named(payload)
        if not isinstance(arguments, dict):
            raise WrongPayload(f"the saved payload is not a call of {self.name}: enqueue a new job instead")
        keywords_name = self._find_keywords_name()
        if not keywords_name:
            return arguments
        names = {parameter.name for parameter in self._definition.parameters} - {keywords_name}
        keywords = dict(arguments)
        named_values = {name: keywords.pop(name) for name in arguments if name in names}
        return {**named_values, keywords_name: keywords}

    def _find_keywords_name(self) -> str:
        parameters = self._definition.parameters
        return next((parameter.name for parameter in parameters if parameter.kind is parameter.VAR_KEYWORD), "")


class TaskSignature:
    """The parameters of one of Django's tasks. Its methods correspond to those of ``JobSignature``."""

    kind = "task"
    payload_name = ""

    def __init__(self, queue: str, task: Any) -> None:
        self._task = task
        self.route = find_route(queue)
        self.name = str(task.module_path)
        self.options = PublishOptions(name=self.name, timeout=task.timeout, expires=task.expires)
        parameters = list(signature(task.func).parameters.values())
        self._signature = inspect.Signature(parameters[1:] if task.takes_context else parameters)

    def build_fields(self) -> list[ArgumentField]:
        return [ArgumentField(self._task.func, parameter) for parameter in self._signature.parameters.values()]

    def find_problems(self, arguments: dict[str, Any]) -> dict[str, str]:
        problems = {name: find_wrong_argument(self._task.func, {name: value}) for name, value in arguments.items()}
        return {name: problem for name, problem in problems.items() if problem}

    def to_payload(self, arguments: dict[str, Any]) -> Any:
        call = self._signature.bind_partial()
        call.arguments.update(arguments)
        payload = {"task": self.name, "args": call.args, "kwargs": call.kwargs, "priority": self._task.priority}
        if all(self._signature.parameters[name].kind in _NAMED_KINDS for name in arguments):
            payload |= {"args": (), "kwargs": arguments}  # A search or an erasure can then name the field.
        self.to_arguments(payload)  # This refuses a positional argument that follows an omitted one.
        return payload

    def to_arguments(self, payload: Any) -> dict[str, Any]:
        try:
            return dict(self._signature.bind(*payload.get("args", ()), **payload.get("kwargs", {})).arguments)
        except TypeError as error:
            raise WrongPayload(f"the task {self.name} does not take these arguments: {error}") from error


Signature = JobSignature | TaskSignature


def find_signatures(queue: str) -> dict[str, Signature]:
    """Returns the jobs, the flow or the tasks of a queue, sorted by their names."""
    signatures: list[Signature] = [JobSignature(definition) for definition in declared_jobs(queue)]
    for find_tasks in task_finders:
        signatures += [TaskSignature(queue, task) for task in find_tasks(queue)]
    return {found.name: found for found in sorted(signatures, key=lambda found: found.name)}
