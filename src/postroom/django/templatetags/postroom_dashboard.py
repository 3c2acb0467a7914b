"""The filters with which the dashboard's templates write numbers, times, states and calls."""

import time
from typing import TYPE_CHECKING

from django import template
from django.utils.html import format_html

from postroom.base import formatting
from postroom.base.text.printable import safe
from postroom.base.text.state_words import word
from postroom.django.scripts import on_this_site
from postroom.extend import owning_queue

if TYPE_CHECKING:
    from postroom.django.dashboard.calls import DisplayedCall

register = template.Library()
register.filter("count", formatting.format_count)
register.filter("on_this_site", on_this_site)
register.filter("printable", safe)
register.filter("span", formatting.format_duration)
register.filter("word", word)


@register.filter
def call(its: "DisplayedCall") -> str:
    """Writes a job's name in bold, and its arguments if they may be shown."""
    return format_html("<b>{}</b>{}", its.name, "" if its.arguments is None else f"({its.arguments})")


@register.filter
def subject(name: str) -> str:
    """Writes the subject of a problem. A flow's internal queue reads like ``orders (steps)``."""
    flow = owning_queue(name)
    return name if flow == name else f"{flow} ({name.rpartition('.')[2]})"


@register.filter
def moment(seconds: float | None) -> str:
    """Writes a Unix time as the server's local time, with its zone."""
    return formatting.format_time(seconds, zone=True)


@register.filter
def relative(seconds: float | None) -> str:
    """Writes a Unix time as ``3 min ago`` or ``in 2 h 5 min``, with the exact time as its title."""
    if seconds is None:
        return formatting.UNKNOWN
    ahead = seconds - time.time()
    distance = abs(ahead) if abs(ahead) < 60 else abs(ahead) // 60 * 60
    words = (
        "now" if distance < 1 else ("in {}" if ahead > 0 else "{} ago").format(formatting.format_duration(distance))
    )
    return format_html('<time title="{}">{}</time>', moment(seconds), words)
