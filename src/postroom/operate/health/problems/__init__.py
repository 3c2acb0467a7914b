"""The list of problems, which the dashboard, ``doctor``, ``check``, alerts and metrics all show."""

from .finder import ProblemFinder
from .surroundings import of_policies

__all__ = ["ProblemFinder", "of_policies"]
