"""Shows an event's progress on a page of the user who may see it.

The page has a signed URL, which names the event and the user. The middleware ``live.live_events`` answers there.
Django imports every app's template tags, and with them this module, so it imports the status only when asked."""

import time
from typing import Final
from urllib.parse import urlencode

from django.core import signing
from django.http import HttpRequest, HttpResponse, JsonResponse
from django.template.loader import render_to_string
from django.urls import get_script_prefix
from django.utils.safestring import SafeString
from msgspec import structs

from postroom.base.formatting import UNKNOWN, format_progress
from postroom.base.wire.message import time_in_id
from postroom.errors import PostroomError
lazy from postroom.extensions.event_status import JobStatus, event_status

PATH: Final = "/postroom-event"
TEMPLATES: Final = ("postroom/job_progress.html", "postroom/event_progress.html")
"""A project may override the template under either name."""
VALID: Final = 7 * 86400
"""Seconds for which an open page can poll the URL."""
PUBLISHED_WITHIN: Final = 10
"""Seconds in which an event may still wait in the outbox, or for the end of the transaction that renders the page."""
OLD_PUBLISHED_WITHIN: Final = 2
"""The same for an event with an older id. It has usually ended, unless a long transaction delays it."""

ENDING: Final = {"running": "ending", "ending": "ended"}
"""The states with which a page polls twice more for the outcome of an event that was running."""

_SALT: Final = "postroom.event"


def address(queue: str, event_id: str, user: str) -> str:
    """Returns the signed URL at which this user's page polls the event's progress."""
    signed = signing.dumps([queue, event_id, user], salt=_SALT)
    return f"{get_script_prefix().rstrip('/')}{PATH}?{urlencode({'event': signed})}"


def answer(request: HttpRequest, user: str) -> HttpResponse:
    """Returns the state and HTML of the event that the signed ``?event`` names, as JSON. Responds with 403 if the
    signature is invalid or is another user's, and with 503 on a PostroomError. An unknown event counts as ready while
    it may still be published, unless ``?seen``, the state that the page has shown last, is a later one."""
    signed = request.GET.get("event", "")
    seen = request.GET.get("seen", "")
    try:
        queue, event_id, signed_user = signing.loads(signed, salt=_SALT, max_age=VALID)
    except signing.BadSignature:
        return HttpResponse(status=403)
    if signed_user != user:
        return HttpResponse(status=403)
    try:
        status = event_status(queue, event_id)
    except PostroomError as error:
        return HttpResponse(str(error), status=503, content_type="text/plain")
    state: str = status.state
    if status.phase == "unknown":
        if seen in ("", "ready") and _may_still_be_published(signed, event_id):
            state = "ready"
            status = structs.replace(status, state="ready", phase="ready")
        elif seen in ENDING:  # The history learns of an ending a moment later.
            state = ENDING[seen]
            status = structs.replace(status, state="running", phase="running")
    body = {"state": state, "html": shown(queue, event_id, status)}
    return JsonResponse(body, headers={"Cache-Control": "no-store"})


def _may_still_be_published(signed: str, event_id: str) -> bool:
    """Returns whether an unknown event may still be published. ``signed`` dates from the rendering of the page."""
    created_at = time_in_id(event_id)
    is_old = created_at is not None and time.time() - created_at > PUBLISHED_WITHIN
    try:
        signing.loads(signed, salt=_SALT, max_age=OLD_PUBLISHED_WITHIN if is_old else PUBLISHED_WITHIN)
    except signing.SignatureExpired:
        return False
    return True


def render_ready(queue: str, event_id: str) -> SafeString:
    """Renders what a page shows until its first poll."""
    return shown(queue, event_id, JobStatus("ready"))


def shown(queue: str, event_id: str, status: JobStatus) -> SafeString:
    """Renders the progress template, which a project may override."""
    fraction: float | None = None
    if status.phase == "succeeded":
        fraction = 1.0
    elif status.progress is not None:
        fraction = status.progress.fraction
    context = {
        "queue": queue,
        "job_id": event_id,
        "event_id": event_id,
        "status": status,
        "progress": format_progress(status.progress).removeprefix(UNKNOWN),
        "fraction": "" if fraction is None else f"{fraction:.3f}",
    }
    return render_to_string(TEMPLATES, context)
