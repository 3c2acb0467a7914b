"""Says how to get a missing table of Postroom's, which depends on whether ``migrate`` is running."""

from typing import Any, Final

DEPENDENCY: Final = '("postroom", "0003_results")'
"""The migration after which all tables exist."""

_aliases: set[str] = set()


def note_start(using: str, **kwargs: Any) -> None:
    _aliases.add(using)


def note_end(using: str, **kwargs: Any) -> None:
    _aliases.discard(using)


def advise_on_missing_table(alias: str) -> str:
    if alias in _aliases:
        return f"this migration runs before those of Postroom, so add {DEPENDENCY} to its dependencies"
    return f"`manage.py migrate --database {alias}` creates it"
