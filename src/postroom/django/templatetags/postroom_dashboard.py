"""The filters with which the dashboard's templates write numbers, times, states and calls."""

import time
from typing import TYPE_CHECKING

from django import template
from django.utils.html import format_html

from postroom.base import formatting
from postroom.base.state_words import word
from postroom.base.text.printable import safe
from postroom.django.scripts import on_this_site
from postroom.extend import owning_queue

if TYPE_CHECKING:
    from postroom.operate.events.calls import DisplayedCall

register = template.Library()
register.filter("count", formatting.format_count)
register.filter("on_this_site", on_this_site)
register.filter("printable", safe)
register.filter("span", formatting.format_duration)
register.filter("word", word)


@register.simple_tag
def time_zone() -> str:
    """Returns the present name of the zone in which the pages show times, and read those that people type."""
    return time.strftime("%Z")


@register.filter
def call(displayed_call: DisplayedCall) -> str:
    """Writes a job's name in bold, and its arguments if they may be shown."""
    if displayed_call.arguments is None:
        return format_html("<b>{}</b>", displayed_call.name)
    return format_html("<b>{}</b>({})", displayed_call.name, displayed_call.arguments)


@register.filter
def subject(name: str) -> str:
    """Writes the subject of a problem. A flow's helper queue reads like ``orders (steps)``."""
    flow = owning_queue(name)
    if flow == name:
        return name
    role = name.rpartition(".")[2]
    return f"{flow} ({role})"


@register.filter
def moment(timestamp: float | None) -> str:
    """Writes a Unix time as the server's local time, with its zone."""
    return formatting.format_time(timestamp, zone=True)


@register.filter
def relative(timestamp: float | None) -> str:
    """Writes a Unix time as ``3 min ago`` or ``in 2 h 5 min``, with the exact time as its title."""
    if timestamp is None:
        return formatting.UNKNOWN
    now = time.time()
    distance = abs(timestamp - now)
    if distance >= 60:
        distance = distance // 60 * 60  # Only whole minutes are shown.
    if distance < 1:
        words = "now"
    elif timestamp > now:
        words = f"in {formatting.format_duration(distance)}"
    else:
        words = f"{formatting.format_duration(distance)} ago"
    return format_html('<time title="{}">{}</time>', moment(timestamp), words)
