"""What all dashboard pages share: permissions, rendering and the audit log."""

import logging
from collections.abc import Callable, Collection
from functools import wraps
from typing import Any, Final

from django.core.exceptions import PermissionDenied
from django.http import HttpRequest, HttpResponse, HttpResponseBase, JsonResponse
from django.template.loader import render_to_string
from django.urls import reverse
from django.views.decorators.cache import never_cache
from django.views.decorators.csrf import csrf_protect
from django.views.decorators.http import require_http_methods

from postroom.base.formatting import first_line
from postroom.base.policy.error_groups import without_details
from postroom.base.text.printable import safe
from postroom.base.version import VERSION
from postroom.base.wire.mail import MAIL_QUEUES
from postroom.base.wire.reserved_names import ALL_QUEUES
from postroom.django import permission
from postroom.django.permission import View, allowed, visible_to
from postroom.django.submissions import acts_once, read_notice, show_notice
from postroom.errors import PostroomError, PublishUnknown
from postroom.extend import broker
from postroom.operate.events.audit import Actor, record_change

from .monitor import get_monitor
from .without_project import Visitor, render

log = logging.getLogger("postroom")

SECTIONS: Final = {
    "queue": "overview",
    "waiting": "overview",
    "pause_all": "overview",
    "enqueue": "overview",
    "enqueue_choice": "overview",
    "flow": "flows",
    "event": "search",
    "finished": "search",
    "dead_letter": "dead",
}
"""The entry of the navigation that a page belongs to, unless it has one of its own."""

DEFAULT_CONTEXT: Final = {"section": "", "queue": "", "live": False, "refresh_interval": 3, "pause_of_all": ""}
"""The variables that every page has. A ``live`` page updates a part of itself every ``refresh_interval`` seconds."""


def page(*methods: str, permission: Callable[[Any, str], bool] | None = None) -> Callable[[View], View]:
    """Returns a view decorator that checks permissions and CSRF tokens, disables caching, lets a form act once,
    and turns a PostroomError into an error page with status 503.

    ``methods`` are allowed besides GET and HEAD. A POST needs the permission to change the queue in its path; if the
    path names no queue, the view must check that itself. If a ``permission`` is given, every request needs that
    instead."""

    def decorate(view: View) -> View:
        def run_and_report(request: HttpRequest, **arguments: Any) -> HttpResponseBase:
            try:
                return view(request, **arguments)
            except PublishUnknown as error:  # The action may have happened, so a repeat must not run it.
                show_notice(request, str(error), is_warning=True)
                raise

        @wraps(view)
        def run_view(request: HttpRequest, **arguments: Any) -> HttpResponseBase:
            if permission is not None:
                if not permission(request.user, arguments["queue"]):
                    raise PermissionDenied
            elif (
                request.method == "POST" and "queue" in arguments and not may_change(request.user, arguments["queue"])
            ):
                raise PermissionDenied
            try:
                return acts_once(run_and_report)(request, **arguments)
            except PostroomError as error:
                context = {"heading": "Not available", "error": str(error)}
                return HttpResponse(_render(request, "no_answer", context), status=503)

        run_view_for_staff = visible_to("DASHBOARD_VISIBLE_TO")(csrf_protect(run_view))

        @wraps(view)
        def dispatch(request: HttpRequest, **arguments: Any) -> HttpResponseBase:
            if isinstance(request.user, Visitor):  # The mount has checked the login and the CSRF token.
                return run_view(request, **arguments)
            return run_view_for_staff(request, **arguments)

        return require_http_methods(["GET", "HEAD", *methods])(never_cache(dispatch))

    return decorate


def render_page(
    request: HttpRequest, name: str, heading: str, context: dict[str, Any], queue: str = "", status: int = 200
) -> HttpResponse:
    """Renders a page of the dashboard from the template ``name``.

    A page with ``live`` in its context has a part that dashboard.js updates. A request with ``?live`` gets only that
    part, as JSON. If ``queue`` is given, the context also has its name and the user's permissions for it.
    """
    is_update = "live" in request.GET
    frame = "live" if is_update else "frame"
    parameters = request.GET.copy()
    parameters.pop("live", None)  # An update has the same links as the whole page.
    context = {
        "name": name,
        "parameters": parameters,
        "heading": heading,  # Layouts such as the admin's would repeat a variable called "title".
        "frame": f"postroom/dashboard/{frame}.html",
        "section": SECTIONS.get(name, name),
        "pause_of_all": get_monitor().get_pause_of_all(),
        **context,
    }
    if queue:
        context["queue"] = queue
        context["may_see_payloads"] = may_see_payloads(request.user, queue)
        context["may_change"] = may_change(request.user, queue)
    html = _render(request, name, context)
    if is_update:
        return JsonResponse({"html": html}, status=status)
    return HttpResponse(html, status=status)


def _render(request: HttpRequest, name: str, context: dict[str, Any]) -> str:
    template = f"postroom/dashboard/{name}.html"
    context = {**DEFAULT_CONTEXT, **context, "last_action": read_notice(request), "postroom_version": VERSION}
    if isinstance(request.user, Visitor):
        return render(template, context, request.user)
    return render_to_string(template, context, request)


def may_see_payloads(user: Any, queue: str) -> bool:
    """Returns whether the user may see this queue's payloads. By default superusers may, except for email."""
    if not isinstance(user, Visitor):
        return permission.may_see_payloads(user, queue)
    return bool(user.sees_payloads(queue)) if user.sees_payloads else permission.sees_payloads_by_default(user, queue)


def may_see_recipients(user: Any, queue: str) -> bool:
    """Returns whether this is a queue of outgoing mail, and the user may see its recipients and the server's replies.
    The permission for payloads decides. These have no link that resets a password, so by default superusers may."""
    if queue not in MAIL_QUEUES:
        return False
    if isinstance(user, Visitor):
        return bool(user.sees_payloads(queue)) if user.sees_payloads else user.is_superuser
    return allowed("DASHBOARD_PAYLOADS_VISIBLE_TO", getattr(user, "is_superuser", False), user, queue)


def may_change(user: Any, queue: str) -> bool:
    """Returns whether the user may change this queue. By default only superusers may."""
    if isinstance(user, Visitor):
        return bool(user.changes(queue)) if user.changes else user.is_superuser
    return allowed("DASHBOARD_CHANGED_BY", getattr(user, "is_superuser", False), user, queue)


def may_pause_all(user: Any, queues: Collection[str]) -> bool:
    """Returns whether the user may change each of the known queues, as a pause of all queues requires."""
    return all(may_change(user, queue) for queue in queues or [ALL_QUEUES])


def may_enqueue(user: Any, queue: str) -> bool:
    """Returns whether the user may enqueue jobs in this queue. By default superusers may, if they may change it, so
    that a rule which makes the dashboard read-only holds here too."""
    default = getattr(user, "is_superuser", False) and may_change(user, queue)
    if isinstance(user, Visitor):
        return bool(user.enqueues(queue)) if user.enqueues else default
    return allowed("DASHBOARD_ENQUEUED_BY", default, user, queue)


def format_reason(reason: str, *, with_payload: bool) -> str:
    """Returns the first line of the reason why an event failed or was buried. Unless ``with_payload`` is true,
    it returns only the exception's type or the text before the colon, because the rest may quote a payload."""
    if with_payload:
        return first_line(reason) or "no reason was given"
    return first_line(without_details(reason))


def show_outcome(request: HttpRequest, text: str, obstacle: str, url: str = "") -> None:
    """Shows the notice of an action. With an ``obstacle`` to the start of its jobs, the notice is a warning."""
    show_notice(request, f"{text} {obstacle}".strip(), url, is_warning=bool(obstacle))


def job_url(queue: str, job_id: str) -> str:
    """Returns the address of a job's page, or an empty string if there is no id."""
    return reverse("postroom:event", args=[queue], query={"id": job_id}) if job_id else ""


def actor_of(request: HttpRequest) -> Actor:
    return Actor(str(request.user.get_username()), "dashboard")


def record_action(
    request: HttpRequest, action: str, queue: str, description: str, *, key: str = "", job_id: str = ""
) -> None:
    """Writes what the user has done to the log and to the audit log, with the form's ``reason``. The next page says
    it too, and links to the job ``job_id``."""
    show_notice(request, f"You have {description}.", job_url(queue, job_id))
    actor = actor_of(request)
    # A warning, because Django logs nothing less by default.
    log.warning("dashboard: %s has %s", safe(actor.name), description)
    record_change(broker(), actor, action, queue, description, request.POST.get("reason", ""), key=key)
