"""Describes an event as the call that its publisher has written, such as ``send_receipt(order=7)``.

Lists and consumers' reports have only the beginning of a long payload, so the JSON is split as text, not decoded."""

import re
from collections.abc import Mapping
from typing import Final

from msgspec import Struct

from postroom.base.formatting import truncate
from postroom.base.text.printable import safe
from postroom.base.wire.encryption import masked_json
from postroom.base.wire.flow_queues import QueueRole
from postroom.base.wire.mail import MAIL_QUEUES
from postroom.base.wire.reserved_names import BEAT_PREFIX
from postroom.core.queues.roles import owning_queue, role_of

MAX_LENGTH: Final = 300
"""Characters of the arguments in a list."""

_SIGNAL_NAMES: Final = {"notification": "notify", "cancellation": "cancel", "timer": "timeout", "timeout": "timeout"}
_DJANGO_TASK_FIELDS: Final = ["task", "args", "kwargs", "priority", "run_after"]
_MAX_BYTES_PER_CHARACTER: Final = 4
# A token is a string, which may lack its closing quote, a punctuation mark, or any other value.
_TOKEN: Final = re.compile(r'"(?:[^"\\]|\\.)*"?|[\[\]{},:]|[^\s"\[\]{},:]+')
_FIELD: Final = re.compile(r'"((?:[^"\\]|\\.)*)": (.*)', re.DOTALL)


class DisplayedCall(Struct, frozen=True):
    """An event, written as a function call.

    Attributes:
        name: The name of the job, task, step or signal.
        arguments: The text between the parentheses, or None if the arguments are unknown or hidden.
        queue: The event's queue. For a step or a signal, this is the queue of its flow.
    """

    name: str
    arguments: str | None
    queue: str

    def __str__(self) -> str:
        return self.name if self.arguments is None else f"{self.name}({self.arguments})"

    @property
    def keywords(self) -> list[str]:
        """The names of the keyword arguments."""
        names = []
        for argument in _split_members(f"[{self.arguments or ''}]"):
            if match := re.match(r"(\w+)=", argument):
                names.append(match[1])
        return names


def describe_call(
    queue: str, name: str, body: bytes | None, *, with_payload: bool, fields: Mapping[str, str] | None = None
) -> DisplayedCall:
    """Describes the event with this name and body, which may be truncated or missing. Unless ``with_payload`` is
    true, it takes nothing from the body but the name of a task or a step, or the kind of a signal. ``fields``
    are the arguments that the history has kept, which stand in for a missing body."""
    beginning = masked_json(body or b"")[: _MAX_BYTES_PER_CHARACTER * MAX_LENGTH]
    text = beginning.decode(errors="replace").strip()
    owner = owning_queue(queue)
    is_part_of_flow = owner != queue
    name, arguments = _parse_call(name, text, is_part_of_flow=is_part_of_flow)
    if is_part_of_flow:
        default_name = "step" if role_of(queue) is QueueRole.STEPS else "signal"
        name = f"{owner}: {name or default_name}"
    elif not name:
        name = queue.removeprefix(BEAT_PREFIX)
    if queue in MAIL_QUEUES:
        arguments = _summarize_mail(_split_fields(text)) or arguments
    if fields and not text:
        arguments = [*_format_kept_fields(fields), "…"]
    argument_text = None
    if with_payload and (text or fields):
        argument_text = truncate(safe(", ".join(arguments)), MAX_LENGTH)
    return DisplayedCall(name=safe(name), arguments=argument_text, queue=owner)


def _parse_call(name: str, text: str, *, is_part_of_flow: bool) -> tuple[str, list[str]]:
    """Returns the name and the arguments of the call whose payload is ``text``. ``name`` is the event's own name."""
    fields = _split_fields(text)
    if is_part_of_flow:
        kind = fields.get("type", "").strip('"')
        if kind == "call":
            function_name = fields.get("function", "").strip('"').rpartition(":")[2]
            return name or function_name, _format_arguments(fields)
        if kind in _SIGNAL_NAMES:
            return _SIGNAL_NAMES[kind], [fields[key] for key in ("flow", "name", "value") if key in fields]

    task_name = fields.get("task", "").strip('"')
    is_django_task = list(fields) == _DJANGO_TASK_FIELDS  # Their events have no name up to release 0.3.
    if task_name and (task_name == name or is_django_task):
        if "encoded" in fields:
            return task_name, ["…"]
        return task_name, _format_arguments(fields)

    if fields or text == "{}":
        return name, _format_keywords(fields)
    return name, [text]


def _summarize_mail(fields: dict[str, str]) -> list[str]:
    """Returns a mail's recipients and subject, or nothing if these are not the fields of a mail."""
    if "message_id" not in fields:
        return []
    recipients = [f"to={fields[name]}" for name in ("only", "to", "cc", "bcc") if fields.get(name, "[]") != "[]"]
    subject = [f"subject={fields['subject']}"] if "subject" in fields else []
    return [*recipients[:1], *subject, "…"]


def _format_arguments(fields: dict[str, str]) -> list[str]:
    args, kwargs = fields.get("args", ""), fields.get("kwargs", "")
    # A text stands for arguments that Celery's ``argsrepr`` or ``kwargsrepr`` hides.
    positional_arguments = [args] if args.startswith('"') else _split_members(args)
    keywords = [kwargs] if kwargs.startswith('"') else _format_keywords(_split_fields(kwargs))
    return positional_arguments + keywords


def _format_keywords(fields: dict[str, str]) -> list[str]:
    return [f"{name}={value}" if name else value for name, value in fields.items()]


def _format_kept_fields(fields: Mapping[str, str]) -> list[str]:
    """Returns the arguments for the paths that the history has kept. The path ``.`` is the whole payload."""
    return [
        text if path in (".", "args") else f"{path.removeprefix('kwargs.')}={text}" for path, text in fields.items()
    ]


def _split_fields(text: str) -> dict[str, str]:
    """Returns the JSON of each field of an object. A member that is cut off before its value has an empty name."""
    if not text.startswith("{"):
        return {}
    fields = {}
    for member in _split_members(text):
        if match := _FIELD.match(member):
            name, value = match.groups()
            fields[name] = value
        else:
            fields[""] = member
    return fields


def _split_members(text: str) -> list[str]:
    """Splits an array or an object at its own commas. If it is truncated, the last member ends with an ellipsis."""
    members = [""]
    depth = 1
    for symbol in _TOKEN.findall(text)[1:]:
        if symbol in ("[", "{"):
            depth += 1
        elif symbol in ("]", "}"):
            depth -= 1
        if depth == 0:
            break
        if symbol == "," and depth == 1:
            members.append("")
        elif symbol in (",", ":"):
            members[-1] += f"{symbol} "
        else:
            members[-1] += symbol
    is_truncated = bool(text) and depth > 0
    if is_truncated and not members[-1].endswith("…"):
        members[-1] += "…"
    return [member for member in members if member]
