"""Renders Markdown from messages: as HTML for pages and mails, and as plain text for notifications.

It is safe for untrusted text: no HTML, script or unwanted image gets through, and no input is slow to render."""

from collections.abc import Mapping
from dataclasses import dataclass

from django.core.exceptions import ImproperlyConfigured
from django.utils.html import linebreaks
from django.utils.safestring import SafeString

from postroom.processors.markdown.links import Links as Links

MAX_TEXT_LENGTH, MAX_HTML_LENGTH = 10_000, 250_000
"""The maximum length of a text and of its HTML. If either is exceeded, the text is shown without formatting. A few
lines can expand to megabytes, by defining a long link once and using it thousands of times."""


def _no_links(names: set[str]) -> Mapping[str, str]:
    """Resolves no names. It is the default for ``people`` and ``channels``."""
    return {}


@dataclass(frozen=True)
class Rendered:
    """The result of ``render``: a message as HTML and as plain text, and the names that it mentions."""

    html: SafeString
    text: str  # without formatting
    mentions: list[str]  # who is mentioned, as written and without @, each once


def render(text: str, *, people: Links = _no_links, channels: Links = _no_links, images: bool = False) -> Rendered:
    """Renders Markdown as HTML and as plain text, and finds its mentions.

    :param people: resolves ``@name`` mentions to links; called at most once, with all the names in the text
    :param channels: resolves ``#name`` in the same way
    :param images: show images, which tell their servers who reads the text and when. Otherwise they become links
    """
    text = text.encode(errors="replace").decode()  # JSON can contain lone surrogates, which UTF-8 cannot encode
    if len(text) <= MAX_TEXT_LENGTH:
        # Most processes that import this module render nothing, and the parser takes longer to import than to run.
        try:
            from postroom.processors.markdown.parser import parse
            from postroom.processors.markdown.plain import plain_text
        except ModuleNotFoundError as error:
            raise ImproperlyConfigured(
                f"Markdown needs further packages: pip install 'postroom[markdown]' ({error})"
            ) from None

        tokens, html, mentions = parse(text, people, channels, images=images)
        if len(html) <= MAX_HTML_LENGTH:
            return Rendered(SafeString(html), plain_text(tokens), mentions)
    return Rendered(SafeString(linebreaks(text, autoescape=True)), text, [])
