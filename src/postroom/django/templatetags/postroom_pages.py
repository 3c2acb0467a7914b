"""``{% postroom_pages %}``: links from each page of Postroom to the others."""

from typing import Any, Final

from django import template
from django.template import RequestContext
from django.urls import NoReverseMatch, Resolver404, get_script_prefix, resolve, reverse

from postroom.django.permission import may_see

register = template.Library()

PAGES: Final = (
    ("Queues", "postroom:queues", "DASHBOARD_VISIBLE_TO"),
    ("Errors", "errors:overview", "ERRORS_VISIBLE_TO"),
    ("Slow queries", "slow_queries:overview", "SLOW_QUERIES_VISIBLE_TO"),
    ("Activity", "activity:report", "ACTIVITY_VISIBLE_TO"),
)
"""The title and view of each page, and the setting that says who may see it."""


@register.inclusion_tag("postroom/pages.html", takes_context=True)
def postroom_pages(context: RequestContext) -> dict[str, Any]:
    """Renders links to the pages that the project has and this user may see."""
    request = context.request
    user = getattr(request, "user", None)
    pages = []
    for title, view, setting in PAGES:
        address = _find_address(view)
        if address and may_see(setting, user):
            is_current = request.path.startswith(address)
            pages.append((title, address, is_current))
    return {"pages": pages}


def _find_address(view: str) -> str:
    """Returns the URL of one of our pages; empty if the project lacks it. If the project uses the same namespace
    itself, it can include ours with a prefix: ``include(…, namespace="postroom_activity")``."""
    for name in (f"postroom_{view}", view):
        try:
            address = reverse(name)
            match = resolve("/" + address.removeprefix(get_script_prefix()))
        except NoReverseMatch, Resolver404:
            continue
        if match.func.__module__.startswith("postroom."):
            return address
    return ""
