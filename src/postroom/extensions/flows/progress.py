"""The progress of a flow, which outlasts its deliveries.

A consumer knows an event's progress only while that runs. So the latest report also goes into the flow's row whenever
its state changes, and the next delivery begins with it.
"""

from msgspec import structs

from postroom.base.formatting import truncate
from postroom.base.wire.event import MAX_PROGRESS_LENGTH, Progress, progress_owners, show_progress

from .history import History


class FlowProgress:
    """Receives what the flow and its steps report during one delivery, on any thread."""

    def __init__(self, queue: str, flow: str, stored: Progress | None) -> None:
        self._key = queue, flow
        self._stored = stored
        self._latest = stored
        self._history: History | None = None

    def begin(self, history: History) -> None:
        """Shows the stored progress, and takes the reports from now on."""
        self._history = history
        progress_owners[self._key] = self
        if self._stored is not None:
            show_progress(*self._key, self._stored)

    def report(self, progress: Progress) -> None:
        if self._stored is not None and self._history is not None and self._history.is_replaying:
            return  # The function repeats an older report.
        self._latest = progress
        show_progress(*self._key, progress)

    def show_step(self, name: str) -> None:
        """Shows the name of the running step, unless the application reports progress itself."""
        if self._latest is None:
            show_progress(*self._key, Progress(text=name))

    @property
    def latest(self) -> Progress | None:
        """The latest report, in a form that can be stored."""
        if (progress := self._latest) is None:
            return None
        text = progress.text.encode(errors="backslashreplace").decode()
        return structs.replace(progress, text=truncate(text, MAX_PROGRESS_LENGTH))
