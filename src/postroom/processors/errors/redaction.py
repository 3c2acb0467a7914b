"""Collects the secrets that an error contains, and removes them from a finished report."""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any

from .queues import Frame, RaisedException, Report
from .secrets import REMOVED, secrets_of, spellings_of, without_known
from .sensitive import secret_settings
from .sentry_event import texts_in
from .tokens import tokens_in, without_tokens

MAX_SEARCHED_LENGTH, MAX_SEARCHED_TOTAL = 3000, 200_000
"""The number of characters, of each text and of an error, whose tokens are also removed from its other texts. A
report keeps fewer."""


def known_secrets(data: Any, sensitive: Iterable[str] = ()) -> list[str]:
    """Returns the secrets to remove from every text of an error, longest first: the ``sensitive`` values, Django's
    secret settings, and whatever has a secret name or is a token of a URL in the JSON data."""
    # A plain name, as in "?sort_key=created_at", is removed only from its URL.
    unusual_tokens = (token for token in _tokens_of(data) if len(token) > 12 or not token.replace("_", "").isalpha())
    sources = (sensitive, secret_settings(), secrets_of(data), unusual_tokens)
    return sorted({secret for source in sources for secret in spellings_of(source)}, key=len, reverse=True)


def _tokens_of(data: Any) -> Iterator[str]:
    left = MAX_SEARCHED_TOTAL
    for text in texts_in(data):
        searched = text[:MAX_SEARCHED_LENGTH]
        yield from tokens_in(searched)
        left -= len(searched)
        if left <= 0:
            return


def redacted_text(text: str, secrets: list[str]) -> str:
    """Returns the text without the ``secrets``, and without the tokens of its URLs."""
    return without_tokens(without_known(text, secrets))


def redacted(report: Report) -> Report:
    """Returns the report without the secrets that may be left in it: those that release 0.10 did not recognize, those
    in code from source maps, and those that Django's decorators may have marked in another program."""
    if report.is_filtered:
        return report
    frames = [frame for exception in report.exceptions for frame in exception.frames]
    shown = [report.url, report.message, report.details, report.before]
    shown += [exception.message for exception in report.exceptions]
    shown += [frame.variables for frame in frames]
    clean = partial(redacted_text, secrets=known_secrets(shown))
    details = {name: clean(value) for name, value in report.details.items()}
    if "form" in details and any(frame.function == "sensitive_post_parameters_wrapper" for frame in frames):
        details["form"] = REMOVED

    def clean_frame(frame: Frame) -> Frame:
        variables = {name: clean(value) for name, value in frame.variables.items()}
        return replace(frame, file=clean(frame.file), source=list(map(clean, frame.source)), variables=variables)

    return replace(
        report,
        message=clean(report.message),
        exceptions=[
            RaisedException(exception.type, clean(exception.message), list(map(clean_frame, exception.frames)))
            for exception in map(_without_marked_variables, report.exceptions)
        ],
        place=clean(report.place),
        url=clean(report.url),
        details=details,
        before=list(map(clean, report.before)),
    )


def _without_marked_variables(exception: RaisedException) -> RaisedException:
    """Removes all variables below one of Django's decorators, because the report does not say which it has marked."""
    frames = []
    is_marked = False
    for frame in exception.frames:
        is_marked |= frame.function in ("sensitive_variables_wrapper", "sensitive_post_parameters_wrapper")
        frames.append(replace(frame, variables=dict.fromkeys(frame.variables, REMOVED)) if is_marked else frame)
    return replace(exception, frames=frames)
