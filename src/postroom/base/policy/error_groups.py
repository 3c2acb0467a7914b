"""Decides which errors are the same. Dead letters, problems and alerts all group errors with this module.

It also decodes the reason of a dead letter, whose released format is one line of text."""

import re
from functools import lru_cache
from typing import Final

from postroom.base.text.identifiers import without_identifiers

MAX_LENGTH: Final = 1000
"""The number of characters of an error that are compared."""
MAX_EXAMPLE_LENGTH: Final = 400

# The patterns are compiled at their first use, because every process imports this module.
_BURIAL: Final = r"it failed: |all \d+ attempts failed, the last with "
_BURY_PREFIX: Final = "the handler buried it: "
# What a handler's reason may begin with, and no payload can have caused: a reason of the email app, or an exception.
_PUBLIC_BURY_REASON: Final = r"""(?x)
      the\ mail\ server\ refused\ it (?: :\ [45]\d\d\b (?:\ [45]\.\d{1,3}\.\d{1,3}\b)? )?
    | the\ mail\ is\ malformed
      (?: ,\ because\ a\ recipient's\ address\ (?: is\ invalid | is\ not\ ASCII\ before\ the\ @ ) )?
    | it\ has\ waited\ too\ long\ for\ its\ mailer | it\ is\ no\ longer\ stored
    | [A-Z][A-Za-z]*(?:Error|Exception|Exceeded)(?=:\ )
"""
_STEP_FAILED: Final = r"^StepFailed: step (\S+) failed: "
# Errors are truncated at several lengths, so a quoted text or a list may lack its end.
_OPEN_QUOTE: Final = r"""(?<![^\s(\[{=])b?(?:'[^']*|"[^"]*|[“„«][^”“»]*)$"""
_LIST: Final = r"(?<=[\[{])…(?:, ?…)*(?:(?=[\]}])|[, …]*$)"
_CLASS: Final = r"""(?ix)
    # An exception's class, perhaps with the status that a client for HTTP, SMTP or a database puts first.
      [\w.]*(?:http|status|response|api|smtp)\w*:\ \(?\d{3}\b(?:\ [45]\.\d{1,3}\.\d{1,3}\b)?
    | [\w.]*(?:operational|integrity|programming|internal|database|data)error:\ \(\d{4},
    | [a-z_][\w.]*(?=:\ |$)
"""
# The codes of an SMTP reply, or the address of a failed connection. Outside of a quotation, they are no user's data.
_ABOUT_THE_SERVER: Final = r"""(?x) ^[^'"“„«]*? (
      (?<!\S)[45]\d\d\ [45]\.\d{1,3}\.\d{1,3}\b
    | (?<=refused\ it:\ )[45]\d\d\b
    | \[Errno\ -?\d+\]\ [A-Za-z ,]+:\ '[\w.:-]+:\d{1,5}'
)"""


@lru_cache(1000)
def signature(error: str, step: str = "") -> str:
    """Returns an error, or the reason of a dead letter, with "…" in the place of everything that varies from event to
    event: ids, numbers, names, paths and quoted texts. Recognized status and error codes stay. Errors with the same
    signature belong to one group. It begins with the ``step`` of a flow that has failed, if there is one."""
    error = extract_exception(error, step)[:MAX_LENGTH]
    class_match = re.match(_CLASS, error)
    error_class = class_match[0] if class_match else ""
    message = _mask(error.removeprefix(error_class))
    message = re.sub(_OPEN_QUOTE, "…", message)
    message = re.sub(_LIST, "…", message)
    return prefix_with_step(step, error_class + message)


def _mask(message: str) -> str:
    match = re.match(_ABOUT_THE_SERVER, message)
    if match is None:
        return without_identifiers(message, "…")
    before, after = message[: match.start(1)], message[match.end(1) :]
    return without_identifiers(before, "…") + match[1] + without_identifiers(after, "…")


def error_example(error: str, step: str = "") -> str:
    """Returns the beginning of an error, with the values that its ``signature`` leaves out."""
    return prefix_with_step(step, extract_exception(error))[:MAX_EXAMPLE_LENGTH]


def prefix_with_step(step: str, error: str) -> str:
    """Returns the name of a failed step followed by its own exception. Without a step, returns ``error``."""
    if not step:
        return error
    exception = extract_exception(error, step)
    if not exception:
        return f"step {step}"
    return f"step {step}: {exception}"


def failed_step(reason: str) -> str:
    """Returns the step whose StepFailed a reason quotes, or an empty string. A dead flow stores only its reason."""
    match = re.match(_STEP_FAILED, extract_exception(reason))
    if match is None:
        return ""
    quoted_name = match[1]
    return quoted_name[1:-1]


def extract_exception(reason: str, step: str = "") -> str:
    """Returns the exception that a dead letter's reason quotes, or else the whole reason. If the failed ``step``
    is known, the StepFailed around its exception is left out."""
    error = reason
    if prefix := re.match(_BURIAL, reason):
        error = reason[prefix.end() :]
    if step:
        error = re.sub(_STEP_FAILED, "", error)
    return error


def without_details(reason: str) -> str:
    """Returns the part of a reason that cannot quote a payload: its exception's type, or the text before a colon."""
    if match := re.match(rf"(?:{_BURIAL})(?P<type>[\w.]+)", reason):
        return match["type"]
    return public_bury_reason(reason) or reason.partition(":")[0]


def public_bury_reason(reason: str) -> str:
    """Returns the beginning of a handler's reason for ``Bury`` if no payload can have caused it, or else nothing."""
    if not reason.startswith(_BURY_PREFIX):
        return ""
    match = re.match(_PUBLIC_BURY_REASON, without_bury_prefix(reason))
    return "" if match is None else match[0]


def without_bury_prefix(reason: str) -> str:
    """Returns the reason that a handler gave to ``Bury``, or else the whole reason."""
    return reason.removeprefix(_BURY_PREFIX) or reason
