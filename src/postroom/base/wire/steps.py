"""What an attempt reports about the steps of a flow, for the history, the metrics and the diagnosis."""

import re
from typing import Final, Literal

from msgspec import Struct

from .error_info import ErrorInfo

_NUMBER_AND_TURN: Final = re.compile(r"(#\d+)?(@\d+)?$")


class RecordedStep(Struct, frozen=True, array_like=True, omit_defaults=True):
    """A row of a flow's timeline. This is the stored format, so add new fields at the end, with defaults.

    Attributes:
        name: The name of the step.
        state: How the step has ended, or that it has only begun.
        at: When it has ended, or else when it has begun.
        done: How many items of a parallel step have ended.
        items: How many items a parallel step has.
        until: When a sleep or a wait ends.
        result: The beginning of the JSON that the step has returned.
        error: The error of the step, or of its first failed item.
        traceback: The traceback of that error.
        failed: How many of the ended items have failed.
        function: The function that a ``partial`` wraps.
        notification: The notification that has ended a wait.
        checkpoint: Whether the step has a checkpoint, to which the flow can be rewound.
        parts: The rows for some of a parallel step's items.
        item_id: The id of an item's event. For a parallel step, it is the text with which those ids begin.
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
    parts: tuple[RecordedStep, ...] = ()
    item_id: str = ""


class StepFailure(Struct, frozen=True, array_like=True):
    """The final failure of a step."""

    step: str
    error: ErrorInfo
    traceback: str


class StepReport(Struct, array_like=True):
    """What has happened to the steps of a flow during one attempt.

    Attributes:
        step: The step at which the attempt has ended, if any.
        caught: The failures that were passed to the flow's function, and have not failed the event.
        ending: ``done``, ``cancelled`` or ``dropped`` if the flow has ended in this attempt.
        timeline: The steps of a flow that has ended.
        failed_steps: The failed steps of the timeline, except large parallel steps of which most items succeeded.
        error_type: The type of the step's own exception, if the attempt has failed with its ``StepFailed``.
        fields: Further values by which the history finds the attempt. A handler that is no flow may report these too.
        reply: What the server that the handler has called has answered.
        application_seconds: How long the application's code has run, if the attempt has otherwise waited for commits
            that it shares with others.
    """

    step: str = ""
    caught: list[StepFailure] = []
    ending: str = ""
    timeline: tuple[RecordedStep, ...] = ()
    failed_steps: list[str] = []
    error_type: str = ""
    fields: dict[str, list[str]] = {}
    reply: str = ""
    application_seconds: float | None = None


def base_name(checkpoint: str) -> str:
    """Returns the name of a checkpoint without its number and its turn, such as ``charge`` for ``charge#2@3``."""
    if not checkpoint[-1:].isdecimal():
        return checkpoint
    return _NUMBER_AND_TURN.sub("", checkpoint)
