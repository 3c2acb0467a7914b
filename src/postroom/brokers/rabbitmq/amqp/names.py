"""The names of exchanges and queues in a namespace: ``shop:mails`` for ``mails``.

A connection adds the namespace to every name that it sends, so the rest of Postroom knows only the short names.
Routing keys stay as they are, because each namespace has exchanges of its own.
"""

from collections.abc import Mapping
from typing import Any, Final

SEPARATOR: Final = ":"
_NAMED: Final = ("queue", "exchange", "source", "destination")
_NAMED_IN_ARGUMENTS: Final = ("x-dead-letter-exchange", "x-dead-letter-routing-key", "alternate-exchange")


class Names:
    """Adds and removes the prefix of a namespace. An empty namespace has no prefix."""

    def __init__(self, namespace: str = "") -> None:
        self._prefix = f"{namespace}{SEPARATOR}" if namespace else ""

    def full(self, name: str) -> str:
        """Returns the name in RabbitMQ. Built-in ``amq.`` names and the default exchange get no prefix."""
        return f"{self._prefix}{name}" if name and not name.startswith("amq.") else name

    def short(self, name: str) -> str | None:
        """Returns the name without its prefix, or None if it belongs to another namespace."""
        return name.removeprefix(self._prefix) if name.startswith(self._prefix) else None

    def request(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the arguments of an AMQP method, with the prefix added to all names."""
        full = {name: self.full(value) if name in _NAMED else value for name, value in arguments.items()}
        if "arguments" in arguments:
            full["arguments"] = self.declaration(arguments["arguments"])
        return full

    def declaration(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the ``arguments`` table of a declaration, with the prefix added to all names."""
        return {name: self.full(value) if name in _NAMED_IN_ARGUMENTS else value for name, value in arguments.items()}
