"""Why a step was given up, as it is remembered."""

from typing import Final

import msgspec

from postroom.errors import StepFailed
from postroom.queues import exception_text
from postroom.queues.signals import Bury, TimeLimitReached

FAILURES: Final = (Exception, TimeLimitReached, SystemExit)
"""What fails an attempt of a step. Functions written for a command line call ``sys.exit``."""


class Failure(msgspec.Struct, frozen=True):
    """``error``: the name of the exception, or of what else has ended the step. ``text``: what it says."""

    error: str
    text: str
    traceback: str = ""

    @property
    def said(self) -> str:
        """Both."""
        return f"{self.error}: {self.text}" if self.text else self.error

    def exception(self, step: str) -> StepFailed:
        """What the flow gets."""
        failed = StepFailed(f"step {step!r} failed: {self.said}", step, self.error, self.text)
        if self.traceback:
            failed.add_note(f"\nThe step's own exception:\n\n{self.traceback}")
        return failed


def failure_of(error: BaseException) -> Failure:
    """What is remembered of an exception. ``Bury`` can have a cause that says more."""
    if isinstance(error, Bury) and error.__cause__ is not None:
        error = error.__cause__
    return Failure(exception_text.name_of(error), exception_text.text(error), exception_text.of_worker(error))
