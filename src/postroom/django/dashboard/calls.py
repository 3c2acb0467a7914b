"""Describes an event as the call that its publisher has written, such as ``send_receipt(order=7)``.

Lists and consumers' reports have only the beginning of a long payload, so the JSON is split as text, not decoded."""

import re
from typing import Final

from msgspec import Struct

from postroom.base.formatting import truncate
from postroom.base.text.printable import safe
from postroom.base.wire.encryption import masked_json
from postroom.base.wire.flow_queues import QueueRole
from postroom.base.wire.reserved_names import BEAT_PREFIX
from postroom.extend import owning_queue, role_of

MAX_LENGTH: Final = 300
"""Characters of the arguments in a list."""

_SIGNALS: Final = {"notification": "notify", "cancellation": "cancel", "timer": "timeout", "timeout": "timeout"}
_OF_DJANGO_TASK: Final = ["task", "args", "kwargs", "priority", "run_after"]
_TOKEN: Final = re.compile(r'"(?:[^"\\]|\\.)*"?|[\[\]{},:]|[^\s"\[\]{},:]+')
_FIELD: Final = re.compile(r'"((?:[^"\\]|\\.)*)": (.*)', re.DOTALL)


class DisplayedCall(Struct, frozen=True):
    """``arguments`` is None if they are unknown or hidden. For a step or a signal, ``queue`` is that of its flow."""

    name: str
    arguments: str | None
    queue: str

    @property
    def keywords(self) -> list[str]:
        """The names of the keyword arguments."""
        return [found[1] for each in _members(f"[{self.arguments or ''}]") if (found := re.match(r"(\w+)=", each))]


def call_of(queue: str, name: str, body: bytes | None, payloads: bool) -> DisplayedCall:
    """Describes the event with this name and body, which may be truncated or missing. Without the permission
    ``payloads``, it takes nothing from the body but the name of a task or a step, or the kind of a signal."""
    text = masked_json(body or b"")[: 4 * MAX_LENGTH].decode(errors="replace").strip()
    fields, owner = _fields(text), owning_queue(queue)
    kind = fields.get("type", "").strip('"') if owner != queue else ""
    task = fields.get("task", "").strip('"')
    if kind == "call":
        name, arguments = name or fields.get("function", "").strip('"').rpartition(":")[2], _arguments(fields)
    elif kind in _SIGNALS:
        name, arguments = _SIGNALS[kind], [fields[each] for each in ("flow", "name", "value") if each in fields]
    elif task and (task == name or list(fields) == _OF_DJANGO_TASK):  # Django's have no name up to release 0.3
        name, arguments = task, ["…"] if "encoded" in fields else _arguments(fields)
    elif fields or text == "{}":
        arguments = _keywords(fields)
    else:
        arguments = [text]
    if owner != queue:
        unnamed = "step" if role_of(queue) is QueueRole.STEPS else "signal"
        name = f"{owner}: {name or unnamed}"
    written = truncate(safe(", ".join(arguments)), MAX_LENGTH) if payloads and text else None
    return DisplayedCall(safe(name or queue.removeprefix(BEAT_PREFIX)), written, owner)


def _arguments(fields: dict[str, str]) -> list[str]:
    return _members(fields.get("args", "")) + _keywords(_fields(fields.get("kwargs", "")))


def _keywords(fields: dict[str, str]) -> list[str]:
    return [f"{name}={value}" if name else value for name, value in fields.items()]


def _fields(text: str) -> dict[str, str]:
    """Returns the JSON of each field of an object. A member that is cut off before its value has an empty name."""
    members = _members(text) if text.startswith("{") else []
    return dict((found[1], found[2]) if (found := _FIELD.match(each)) else ("", each) for each in members)


def _members(text: str) -> list[str]:
    """Splits an array or an object at its own commas. If it is truncated, the last member ends with an ellipsis."""
    members, depth = [""], 1
    for part in _TOKEN.findall(text)[1:]:
        depth += (part in ("[", "{")) - (part in ("]", "}"))
        if not depth:
            break
        if part == "," and depth == 1:
            members.append("")
        else:
            members[-1] += f"{part} " if part in (",", ":") else part
    if text and depth and not members[-1].endswith("…"):
        members[-1] += "…"
    return list(filter(None, members))
