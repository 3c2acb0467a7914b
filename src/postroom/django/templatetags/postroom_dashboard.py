"""The filters with which the dashboard's templates write numbers and times."""

import time

from django import template
from django.utils.html import format_html

from postroom.base import formatting

register = template.Library()
register.filter("count", formatting.count)
register.filter("span", formatting.span)
register.filter("moment", formatting.moment)


@register.filter
def relative(seconds: float | None) -> str:
    """Writes a Unix time as ``3 min ago`` or ``in 2 h 5 min``, with the exact time as its title."""
    if seconds is None:
        return formatting.UNKNOWN
    ahead = seconds - time.time()
    distance = abs(ahead) if abs(ahead) < 60 else abs(ahead) // 60 * 60
    words = "now" if distance < 1 else ("in {}" if ahead > 0 else "{} ago").format(formatting.span(distance))
    return format_html('<time title="{}">{}</time>', formatting.moment(seconds, zone=True), words)
