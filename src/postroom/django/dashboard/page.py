"""What all dashboard pages share: permissions, rendering and the audit log."""

import logging
from collections.abc import Callable
from functools import wraps
from typing import Any, Final

from django.core.exceptions import PermissionDenied
from django.http import HttpRequest, HttpResponse, HttpResponseBase, JsonResponse
from django.template.loader import render_to_string
from django.views.decorators.cache import never_cache
from django.views.decorators.csrf import csrf_protect
from django.views.decorators.http import require_http_methods

from postroom.base.formatting import first_line
from postroom.base.policy.error_groups import without_details
from postroom.base.text.printable import safe
from postroom.base.version import VERSION
from postroom.django.permission import View, allowed, visible_to
from postroom.errors import PostroomError
from postroom.extend import broker
from postroom.operate.events.audit import Actor, record_change

from .without_project import Visitor, render

log = logging.getLogger("postroom")

MAILS: Final = ("email", "email_bulk", "inbound_mail", "inbound_mail_parsed")
"""The email queues. By default nobody sees their payloads, which contain links that reset a password."""

SECTIONS: Final = {
    "queue": "overview",
    "waiting": "overview",
    "flow": "flows",
    "event": "search",
    "finished": "search",
    "dead_letter": "dead",
}
"""The entry of the navigation that a page belongs to, unless it has one of its own."""

DEFAULT_CONTEXT: Final = {"section": "", "queue": "", "live": False, "every": 3}
"""The variables that every page has. A ``live`` page updates a part of itself, at intervals of ``every`` seconds."""


def page(*methods: str) -> Callable[[View], View]:
    """Returns a view decorator that checks permissions and CSRF tokens, disables caching, and turns a PostroomError
    into an error page with status 503. ``methods`` are allowed besides GET and HEAD. A POST needs the permission to
    change the queue in its path; if the path names no queue, the view must check that itself."""

    def decorate(view: View) -> View:
        @wraps(view)
        def answered(request: HttpRequest, **arguments: Any) -> HttpResponseBase:
            if request.method == "POST" and "queue" in arguments and not may_change(request.user, arguments["queue"]):
                raise PermissionDenied
            try:
                return view(request, **arguments)
            except PostroomError as error:
                context = {"heading": "Not available", "error": str(error)}
                return HttpResponse(_render(request, "no_answer", context), status=503)

        for_staff = visible_to("DASHBOARD_VISIBLE_TO")(csrf_protect(answered))

        @wraps(view)
        def guarded(request: HttpRequest, **arguments: Any) -> HttpResponseBase:
            # For a visitor, the mount has checked the CSRF token.
            return (answered if isinstance(request.user, Visitor) else for_staff)(request, **arguments)

        return require_http_methods(["GET", "HEAD", *methods])(never_cache(guarded))

    return decorate


def answer(request: HttpRequest, name: str, heading: str, context: dict[str, Any], queue: str = "") -> HttpResponse:
    """Renders the template ``name``. With ``?live``, returns only the part that changes, as JSON: see dashboard.js.
    Pages with such a part have ``live`` in their context. ``queue`` adds that queue and the user's permissions for it
    to the context. The heading is not called ``title``, because layouts such as the admin's show that too."""
    part = "live" in request.GET
    frame = f"postroom/dashboard/{'live' if part else 'frame'}.html"
    its = {"name": name, "heading": heading, "frame": frame, "section": SECTIONS.get(name, name), **context}
    if queue:
        its |= {"queue": queue, "payloads": may_see_payloads(request.user, queue)}
        its["may_change"] = may_change(request.user, queue)
    html = _render(request, name, its)
    return JsonResponse({"html": html}) if part else HttpResponse(html)


def _render(request: HttpRequest, name: str, context: dict[str, Any]) -> str:
    template, user = f"postroom/dashboard/{name}.html", request.user
    context = {**DEFAULT_CONTEXT, **context, "postroom_version": VERSION}
    return (
        render(template, context, user) if isinstance(user, Visitor) else render_to_string(template, context, request)
    )


def may_see_payloads(user: Any, queue: str) -> bool:
    """Returns whether the user may see this queue's payloads. By default superusers may, except for email."""
    default = getattr(user, "is_superuser", False) and queue not in MAILS
    if isinstance(user, Visitor):
        return bool(user.sees_payloads(queue)) if user.sees_payloads else default
    return allowed("DASHBOARD_PAYLOADS_VISIBLE_TO", default, user, queue)


def may_change(user: Any, queue: str) -> bool:
    """Returns whether the user may change this queue. By default only superusers may."""
    if isinstance(user, Visitor):
        return bool(user.changes(queue)) if user.changes else user.is_superuser
    return allowed("DASHBOARD_CHANGED_BY", getattr(user, "is_superuser", False), user, queue)


def shown(reason: str, payloads: bool) -> str:
    """Returns the first line of the reason why an event failed or was buried. Without the permission ``payloads``,
    only the exception's type or the text before the colon, because the rest may quote a payload."""
    if payloads:
        return first_line(reason) or "no reason is given"
    return first_line(without_details(reason))


def record(request: HttpRequest, action: str, queue: str, what: str, *, key: str = "") -> None:
    """Writes what the user has done to the log and to the audit log, with the form's ``reason``."""
    name = str(request.user.get_username())
    # A warning, because Django logs nothing less by default.
    log.warning("dashboard: %s has %s", safe(name), what)
    record_change(broker(), Actor(name, "dashboard"), action, queue, what, request.POST.get("reason", ""), key=key)
