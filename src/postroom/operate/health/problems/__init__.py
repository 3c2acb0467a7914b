"""The list of problems, which the dashboard, ``doctor``, ``check``, alerts and metrics all show."""

from .finder import ProblemFinder, not_checked
from .surroundings import of_policies

__all__ = ["ProblemFinder", "not_checked", "of_policies"]
