"""Where ``postroom search`` and ``postroom erase`` look for a value in an event."""

from typing import Final

from postroom.base.text.matching import Value

from . import headers as h
from .message import Message

_SEARCHED_HEADERS: Final = frozenset(
    (h.KEY, h.LIMIT_KEY, h.UNIQUE_BY, h.UNIQUE_KEY, h.FAIR_KEY, h.REASON, h.LAST_ERROR, h.NAME)
)


def in_message(value: Value, message: Message) -> bool:
    """Returns whether an event has the value in its id, payload, name, keys, errors or the publisher's headers."""
    if value.in_json(message.body) or value.in_text(message.id):
        return True
    for name, header in message.headers.items():
        is_searched = name in _SEARCHED_HEADERS or not name.startswith(h.PREFIX)
        if name == h.TRACEBACK:
            if value.in_traceback(str(header)):
                return True
        elif is_searched and value.in_field(name, str(header)):
            return True
    return False
