"""Does the same as ``postroom job``."""

from .job import add_arguments, run

__all__ = ["add_arguments", "run"]
