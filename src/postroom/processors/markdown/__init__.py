"""Renders Markdown from messages: as HTML for pages and mails, and as plain text for notifications.

It is safe for text from strangers: no HTML, script or unwanted image gets through, and no text takes long.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from django.core.exceptions import ImproperlyConfigured
from django.utils.html import linebreaks
from django.utils.safestring import SafeString

from postroom.processors.markdown.links import Links as Links

LONGEST, LARGEST = 10_000, 250_000
"""Characters of a text and of its HTML. If one has more, it is shown as it was written, without any formatting. A few
lines can become megabytes: they define a long link once and use it thousands of times."""


def _none(names: set[str]) -> Mapping[str, str]:
    return {}


@dataclass(frozen=True)
class Rendered:
    html: SafeString
    text: str  # without formatting
    mentions: list[str]  # who is mentioned, as written and without @, each once


def render(text: str, *, people: Links = _none, channels: Links = _none, images: bool = False) -> Rendered:
    """Renders a text.

    :param people: who may be mentioned as ``@name``; called at most once, with all the names in the text
    :param channels: the same for ``#name``
    :param images: show images, which tell their servers who reads the text and when. Otherwise they become links
    """
    text = text.encode(errors="replace").decode()  # JSON can contain half a character, which no page can
    if len(text) <= LONGEST:
        # Most processes that import this module render nothing, and the parser takes longer to import than to run.
        try:
            from postroom.processors.markdown.parser import parse
            from postroom.processors.markdown.plain import plain
        except ModuleNotFoundError as error:
            raise ImproperlyConfigured(
                f"Markdown needs further packages: pip install 'postroom[markdown]' ({error})"
            ) from None

        tokens, html, mentions = parse(text, people, channels, images)
        if len(html) <= LARGEST:
            return Rendered(SafeString(html), plain(tokens), mentions)
    return Rendered(SafeString(linebreaks(text, autoescape=True)), text, [])
