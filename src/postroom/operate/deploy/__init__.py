"""Writes what a deployment needs. ``plan`` collects the facts, from which a module for each program makes its
files."""

from typing import TYPE_CHECKING

from postroom.base.system.lazy import lazy_names

__all__ = ["Programs", "deployment_files"]

if TYPE_CHECKING:
    from .files import deployment_files
    from .plan import Programs
else:
    __getattr__ = lazy_names(__name__, {".files": ("deployment_files",), ".plan": ("Programs",)})
