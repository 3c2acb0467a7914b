"""Which jobs an action has changed, for the audit log."""

from typing import Final

from postroom.base.formatting import pluralize

MAX_NAMED: Final = 5
"""An action on more jobs is recorded with their number alone."""


class ChangedJobs:
    """Counts the jobs that an action has changed, and keeps the first ids that it has chosen."""

    def __init__(self) -> None:
        self.count = 0
        self._ids: set[str] = set()

    def note(self, job_id: str) -> None:
        """Notes a job that the action has chosen. It may still start before it is changed."""
        if len(self._ids) <= MAX_NAMED:
            self._ids.add(job_id)

    def add(self, other: ChangedJobs) -> None:
        """Adds the jobs that the action has changed in another queue."""
        self.count += other.count
        for job_id in other._ids:
            self.note(job_id)

    def describe(self, noun: str, scope: str) -> str:
        """Returns words such as ``2 jobs of orders (a, b)``. It names the jobs if they are few, and are known."""
        text = f"{pluralize(self.count, noun)} of {scope}"
        if 0 < len(self._ids) == self.count <= MAX_NAMED:
            text += f" ({', '.join(sorted(self._ids))})"
        return text
