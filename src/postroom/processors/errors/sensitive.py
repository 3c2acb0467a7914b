"""Finds what Django marks as sensitive: variables, POST parameters and settings.

The marks of ``@sensitive_variables`` and ``@sensitive_post_parameters`` are on the live frames, which only an event
processor of Sentry's SDK sees. It records them in the event, where ``report.py`` reads them."""

import re
import sys
import traceback
from collections import defaultdict
from collections.abc import Iterator
from types import FrameType
from typing import Any

from django.conf import settings
from django.http import HttpRequest
from django.utils.datastructures import MultiValueDict
from django.views.debug import SafeExceptionReporterFilter, get_default_exception_reporter_filter

from .secrets import REMOVED
from .sentry_event import Json, as_dict, exceptions_of, frames_of, texts_in
from .tokens import looks_random

MARKS = "postroom_sensitive"
"""The key in an event of the sensitive ``values``, and of the names of the sensitive POST ``parameters``."""
ALL = "__ALL__"
"""Django's mark for a decorator without arguments."""
MIN_SETTING_LENGTH = 16
REPORTING_PACKAGES = ("logging", "sentry_sdk", "postroom")
"""The packages whose frames are between the application and the processor. Their variables hold the report."""

_SECRET_NAME = re.compile(
    r"(?:pass(?:word|wd|phrase)?|secret|token|(?:api|access|private|secret)_?key)$", re.IGNORECASE
)
"""Matches the names of settings whose values are secrets even if they are short, or consist of words."""


class _Filter(SafeExceptionReporterFilter):
    def is_active(self, request: HttpRequest | None) -> bool:
        """Reports are stored and mailed, so they are filtered even with DEBUG."""
        return True

    def cleanse_special_types(self, request: HttpRequest | None, value: Any) -> Any:
        """Does not evaluate a lazy object, such as ``request.user``, which could query the database."""
        return super().cleanse_special_types(request, value) if issubclass(type(value), MultiValueDict) else value


def mark_sensitive(event: Json, hint: Json) -> None:
    """Removes the sensitive variables from an event of the SDK, and adds ``MARKS`` to it."""
    _, error, _ = hint.get("exc_info") or (None, None, None)
    frames = [*_frames_of(error), *_callers()]
    request = _marked_request(frames)
    parameters = getattr(request, "sensitive_post_parameters", ())
    values = _remove_variables(event, frames, request)
    event[MARKS] = {"values": values, "parameters": parameters}
    if request is not None:
        for name, posted in request.POST.lists():
            if parameters == ALL or name in parameters:
                values += posted


def _frames_of(error: BaseException | None) -> Iterator[FrameType]:
    """Yields the frames of an exception, of its causes, and of its members if it is a group."""
    seen = set()
    todo = [error]
    while todo:
        error = todo.pop()
        if error is None or id(error) in seen:
            continue
        seen.add(id(error))
        todo += [error.__cause__, error.__context__]
        if isinstance(error, BaseExceptionGroup):
            todo += error.exceptions
        yield from (frame for frame, _ in traceback.walk_tb(error.__traceback__))


def _callers() -> Iterator[FrameType]:
    """Yields the running frames. A decorated function is among them if it has logged the error, or has caught it."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if str(frame.f_globals.get("__name__")).partition(".")[0] not in REPORTING_PACKAGES:
            yield frame


def _marked_request(frames: list[FrameType]) -> HttpRequest | None:
    """Returns the request that ``@sensitive_post_parameters`` has marked, if one of the frames has it."""
    for frame in frames:
        request: Any = frame.f_locals.get("request")
        if issubclass(type(request), HttpRequest) and hasattr(request, "sensitive_post_parameters"):
            return request  # type: ignore[no-any-return]
    return None


def _remove_variables(event: Json, frames: list[FrameType], request: HttpRequest | None) -> list[str]:
    """Removes from the event each variable that Django's own reports would hide in whole or in part. Returns the
    texts of those that they hide in whole."""
    hidden: defaultdict[tuple[Any, Any], dict[str, bool]] = defaultdict(dict)
    values: list[str] = []
    for frame in frames:
        variables = frame.f_locals
        for name, shown in _Filter().get_traceback_frame_variables(request, frame):
            value = variables.get(name)
            if shown is value:
                continue
            # The wrapper hides all arguments of the decorated function, including the harmless ones.
            is_secret = shown is _Filter.cleansed_substitute and name not in ("func_args", "func_kwargs")
            hidden[frame.f_globals.get("__name__"), frame.f_code.co_name][name] = is_secret
            if is_secret and type(value) is str:
                values.append(value)
    for exception in exceptions_of(event):
        for reported in frames_of(exception):
            variables = as_dict(reported.get("vars"))
            names = hidden[reported.get("module"), reported.get("function")]
            for name in names.keys() & variables.keys():
                if names[name]:
                    values += texts_in(variables[name])
                variables[name] = REMOVED
    return values


def without_parameters(form: Any, parameters: Any) -> Any:
    """Returns a request's body with ``REMOVED`` in place of the sensitive ``parameters``."""
    if not form or not parameters:
        return form
    if not isinstance(form, dict) or not isinstance(parameters, list):
        return REMOVED
    return {name: REMOVED if name in parameters else value for name, value in form.items()}


def secret_settings() -> list[str]:
    """Returns the secrets among the texts that Django hides in its settings, at any depth. Django also hides harmless
    ones, such as AUTH_USER_MODEL, so a text counts only if its own name is a secret's, or if it looks like a key."""
    if not settings.configured:
        return []
    project_filter = get_default_exception_reporter_filter()
    hidden_names = getattr(project_filter, "hidden_settings", _Filter.hidden_settings)
    # Reading through ``settings`` would warn about deprecated ones, and cache STATIC_URL with this thread's prefix.
    source = settings._wrapped
    values = {name: getattr(source, name) for name in dir(source) if name.isupper()}
    return [
        text
        for name, text in _hidden_texts("", values, hidden_names, is_hidden=False)
        if _SECRET_NAME.search(name) or (len(text) >= MIN_SETTING_LENGTH and looks_random(text))
    ]


def _hidden_texts(
    name: str, value: Any, hidden_names: re.Pattern[str], *, is_hidden: bool
) -> Iterator[tuple[str, str]]:
    """Yields the texts that Django hides in a value, each with its name. The items of a list have no name."""
    is_hidden = is_hidden or hidden_names.search(name) is not None
    kind = type(value)  # isinstance would evaluate a lazy object.
    if issubclass(kind, dict):
        for key, item in value.items():
            yield from _hidden_texts(str(key), item, hidden_names, is_hidden=is_hidden)
    elif issubclass(kind, list | tuple):
        for item in value:
            yield from _hidden_texts("", item, hidden_names, is_hidden=is_hidden)
    elif issubclass(kind, str) and is_hidden:
        yield name, value
