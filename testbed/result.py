"""The result of a case: its figures, the claims that must hold, and the goals that it aims at."""

import json
import sys
import time
from typing import Any

from msgspec import Struct


class Bound(Struct):
    """One figure and the bound of a claim or a goal."""

    figure: str
    value: float
    bound: float
    at_most: bool

    @property
    def held(self) -> bool:
        return self.value <= self.bound if self.at_most else self.value >= self.bound

    @property
    def relation(self) -> str:
        return "at_most" if self.at_most else "at_least"

    def __str__(self) -> str:
        return f"{self.figure} is {self.value:.4g}, and should be {self.relation.replace('_', ' ')} {self.bound:g}"


class Result:
    """A case's outcome, to be printed as one line of JSON."""

    def __init__(self, case: str) -> None:
        self.case = case
        self.figures: dict[str, Any] = {}
        self.claims: list[Bound] = []
        self.goals: list[Bound] = []

    def note(self, **figures: Any) -> None:
        """Records figures that have no bound."""
        self.figures.update(figures)

    def at_most(self, figure: str, value: float, bound: float) -> None:
        """Records a claim: the case fails if the figure is larger."""
        self.figures[figure] = round(value, 4)
        self.claims.append(Bound(figure, value, bound, at_most=True))

    def at_least(self, figure: str, value: float, bound: float) -> None:
        """Records a claim: the case fails if the figure is smaller."""
        self.figures[figure] = round(value, 4)
        self.claims.append(Bound(figure, value, bound, at_most=False))

    def aim_at_most(self, figure: str, value: float, bound: float) -> None:
        """Records a goal: a larger figure is reported as unmet, and fails nothing."""
        self.figures[figure] = round(value, 4)
        self.goals.append(Bound(figure, value, bound, at_most=True))

    def aim_at_least(self, figure: str, value: float, bound: float) -> None:
        """Records a goal: a smaller figure is reported as unmet, and fails nothing."""
        self.figures[figure] = round(value, 4)
        self.goals.append(Bound(figure, value, bound, at_most=False))

    @property
    def held(self) -> bool:
        """Whether every claim holds. A case that has compared no figure with a bound has not held."""
        return bool(self.claims or self.goals) and all(claim.held for claim in self.claims)

    def describe_misses(self) -> list[str]:
        """Returns a sentence for each broken claim and each unmet goal."""
        broken_claims = [f"broken claim: {claim}" for claim in self.claims if not claim.held]
        unmet_goals = [f"unmet goal: {goal}" for goal in self.goals if not goal.held]
        return broken_claims + unmet_goals

    def line(self) -> str:
        """Returns the result as one line of JSON."""
        claims = {claim.figure: {claim.relation: claim.bound, "held": claim.held} for claim in self.claims}
        goals = {goal.figure: {goal.relation: goal.bound, "met": goal.held} for goal in self.goals}
        return json.dumps(
            {"case": self.case, "figures": self.figures, "claims": claims, "goals": goals, "held": self.held}
        )


_started_at = time.monotonic()


def progress(text: str) -> None:
    """Writes a progress message to stderr, with the seconds since the program started."""
    sys.stderr.write(f"[{time.monotonic() - _started_at:6.1f} s] {text}\n")
    sys.stderr.flush()
