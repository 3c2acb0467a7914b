"""The parsed options of a declaration, in the one form that every API produces."""

from collections.abc import Mapping
from types import MappingProxyType
from typing import Any

from msgspec import Struct

from postroom.errors import DeclarationError

from .option_table import DEFAULTS, OPTIONS, Api, Scope


class Specification(Struct, frozen=True):
    """The options of a declaration. ``specification["timeout"]`` is the given value, or else the default.

    Each value is valid by itself. Their combination is checked when a ``Route`` or an ``Assignment`` is made of them,
    and again when jobs are merged."""

    _values: Mapping[str, Any] = {}

    @classmethod
    def parse(cls, api: Api, subject: str, options: Mapping[str, Any]) -> Specification:
        """Parses what an API was given. Each name must be in the table. ``subject`` begins the messages, as in
        ``queue 'mails'``. Raises DeclarationError."""
        values = {}
        for name, value in options.items():
            option = OPTIONS[name]
            reason = option.refusal(api)
            if reason is None:
                parser = option.other_parsers.get(api, option.parser)
                values[name] = value if value is option.default else parser(f"{subject}: {name}", value)
            elif value not in (option.default, ""):  # These ask for nothing.
                raise DeclarationError(f"{subject} cannot have {name}: {reason}")
        return cls(values)

    @property
    def given(self) -> Mapping[str, Any]:
        """The options that the declaration gives."""
        return MappingProxyType(self._values)

    def __getitem__(self, name: str) -> Any:
        return self._values.get(name, DEFAULTS[name])

    def with_defaults(self, defaults: Mapping[str, Any]) -> Specification:
        """Returns a copy with those ``defaults`` that it does not give. If it gives ``retry_for``, it does not take
        their ``max_attempts``."""
        inherited = dict(defaults)
        if self["retry_for"] is not None:
            inherited.pop("max_attempts", None)
        return Specification({**inherited, **self._values})

    def select(self, scope: Scope) -> dict[str, Any]:
        """Returns the given options of one scope."""
        return {name: value for name, value in self._values.items() if OPTIONS[name].scope is scope}

    def replace(self, **values: Any) -> Specification:
        """Returns a copy with these values, which must be valid."""
        return Specification({**self._values, **values})
