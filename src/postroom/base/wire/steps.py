"""What an attempt reports about the steps of a flow, for the history, the metrics and the diagnosis."""

import re
from typing import Literal

from msgspec import Struct

from .error_info import ErrorInfo


class RecordedStep(Struct, frozen=True, array_like=True, omit_defaults=True):
    """A row of a flow's timeline. This is the stored format, so add new fields at the end, with defaults.

    ``at`` is when the step has ended, or begun. Of a parallel step's ``items``, ``done`` have ended, and ``failed``
    of those have failed. ``parts`` has rows for some of them. ``until`` is the end of a sleep or a wait, and
    ``notification`` has ended the wait. ``result`` is the beginning of what the step returned, as JSON. ``error`` and
    ``traceback`` are those of the step, or of its first failed item. ``function`` is the one that a ``partial``
    wraps. If the step has a ``checkpoint``, the flow can be rewound to it.
    """

    name: str
    state: Literal["done", "failed", "begun", "cancelled"]
    at: float
    done: int | None = None
    items: int | None = None
    until: float | None = None
    result: str = ""
    error: str = ""
    traceback: str = ""
    failed: int = 0
    function: str = ""
    notification: str = ""
    checkpoint: bool = True
    parts: "tuple[RecordedStep, ...]" = ()


class StepFailure(Struct, frozen=True, array_like=True):
    """The final failure of a step."""

    step: str
    error: ErrorInfo
    traceback: str


class StepReport(Struct, array_like=True):
    """``step`` is the step at which the attempt has ended, if any. The failures in ``caught`` were passed to the
    flow's function, and have not failed the event. If the flow has ended in this attempt, ``ending`` is ``done``,
    ``cancelled`` or ``dropped``, and ``timeline`` has its steps."""

    step: str = ""
    caught: list[StepFailure] = []
    ending: str = ""
    timeline: tuple[RecordedStep, ...] = ()
    failed_steps: list[str] = []  # those of the timeline, except large parallel steps of which most items succeeded
    error_type: str = ""  # of the step's own exception, if the attempt has failed with its StepFailed


def base_name(checkpoint: str) -> str:
    """Returns the name of a checkpoint without its number and its turn."""
    return re.sub(r"(#\d+)?(@\d+)?$", "", checkpoint) if checkpoint[-1:].isdecimal() else checkpoint
