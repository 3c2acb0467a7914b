"""``{% live_events %}`` makes a page receive live events, and ``{% event_progress %}`` shows how far an event is."""

from typing import Any

from django import template
from django.utils.html import format_html, json_script
from django.utils.safestring import SafeString

from postroom.base.wire.tenants import whole_id
from postroom.django import scripts
from postroom.django.event_progress import address, render_ready
from postroom.django.live import audiences, page_options, user_of
from postroom.errors import PostroomError
from postroom.extend import Queue, current_tenant, find_route

register = template.Library()


@register.simple_tag(takes_context=True)
def live_events(context: dict[str, Any], **scope: object) -> SafeString:
    """Renders the scripts that connect the page to live events and issues its token, or renders nothing if the user
    has no audience. The function LIVE_AUDIENCES gets ``scope``, with strings as values. Put the tag into the
    ``body``, which htmx and Turbo replace."""
    audiences()  # This raises an error if the setting is missing.
    request = _require_request(context, "live_events")
    options = page_options(request, {name: str(value) for name, value in scope.items()})
    if options is None:
        return SafeString("")
    return SafeString(json_script(options, "postroom-live") + _script(context, "live.js"))


@register.simple_tag(takes_context=True)
def event_progress(context: dict[str, Any], queue: Queue[Any] | str, event_id: str) -> SafeString:
    """Renders an event's progress for this user, which the browser keeps up to date. Renders nothing without an
    id."""
    request = _require_request(context, "event_progress")
    if not event_id:
        return SafeString("")
    route = find_route(queue)
    event_id = whole_id(event_id, current_tenant(), route.job)
    return format_html(
        '<postroom-progress data-url="{}">{}</postroom-progress>{}',
        address(route.name, event_id, user_of(request)),
        render_ready(route.name, event_id),
        _script(context, "progress.js"),
    )


@register.simple_tag(takes_context=True)
def job_progress(context: dict[str, Any], job: Queue[Any] | str, job_id: str) -> SafeString:
    """Renders a job's progress like ``event_progress``."""
    _require_request(context, "job_progress")
    return event_progress(context, job, job_id)


def _script(context: dict[str, Any], name: str) -> SafeString:
    """Returns the tag for one of Postroom's scripts, with the nonce of Django's context processor ``csp``."""
    nonce = context.get("csp_nonce")
    attribute = "" if nonce is None else format_html(' nonce="{}"', nonce)
    return format_html('<script type="module" src="{}"{}></script>', scripts.address(name), attribute)


def _require_request(context: dict[str, Any], tag: str) -> Any:
    request = context.get("request")
    if not hasattr(request, "live_since"):
        raise PostroomError(
            f"{{% {tag} %}} needs the middleware postroom.django.live.live_events, and the context processor"
            " django.template.context_processors.request"
        )
    return request
