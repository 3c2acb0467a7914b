"""Writes what a deployment needs. ``plan`` collects the facts, from which a module for each program makes its
files."""

from typing import TYPE_CHECKING

from postroom.base.system.lazy import lazy_names

__all__ = ["Programs", "deployment_files", "is_own_table", "schema_statements"]

if TYPE_CHECKING:
    from .files import deployment_files
    from .plan import Programs
    from .sql import is_own_table, schema_statements
else:
    __getattr__ = lazy_names(
        __name__,
        {".files": ("deployment_files",), ".plan": ("Programs",), ".sql": ("is_own_table", "schema_statements")},
    )
