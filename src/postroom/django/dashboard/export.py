"""The download of a job for ``postroom replay``."""

import re
from typing import Any, Final

from django.core.exceptions import PermissionDenied
from django.http import HttpRequest, HttpResponse
from django.urls import reverse
from django.utils.http import content_disposition_header

from postroom.base.text.printable import safe
from postroom.base.wire.hidden_arguments import without_hidden_arguments
from postroom.operate.events.export import export_job, export_obstacle
from postroom.operate.events.story import EventStory, event_story

from .monitor import get_monitor
from .page import may_see_payloads, page, render_page

TIMEOUT: Final = 5.0
"""Seconds for which a download searches for the job."""


def build_export_url(user: Any, story: EventStory) -> str:
    """Returns the address of the job's export, or an empty string if the user cannot have one."""
    if not may_see_payloads(user, story.queue) or _find_obstacle(story):
        return ""
    return export_url(story.queue, story.id)


def export_url(queue: str, job_id: str) -> str:
    return reverse("postroom:export", args=[queue], query={"id": job_id})


@page(permission=may_see_payloads)
def download(request: HttpRequest, queue: str) -> HttpResponse:
    """Sends the export of the job ``?id`` as a file. The user must also be allowed to see its child flows."""
    broker = get_monitor().broker
    story = event_story(broker, queue, request.GET.get("id", "").strip(), TIMEOUT)
    if obstacle := _find_obstacle(story):
        context = {"error": safe(f"This job cannot be exported: {obstacle}.")}
        return render_page(request, "no_answer", safe(story.id), context, queue, status=404)
    exported = export_job(broker, story)
    if not all(may_see_payloads(request.user, name) for name in {flow.queue for flow in exported.flows}):
        raise PermissionDenied
    file_name = re.sub(r"[^\w.-]", "_", f"{queue}-{story.id}.json")
    disposition = content_disposition_header(as_attachment=True, filename=file_name)
    return HttpResponse(exported.as_json(), "application/json", headers={"Content-Disposition": disposition})


def _find_obstacle(story: EventStory) -> str:
    if story.body is not None and without_hidden_arguments(story.body) != story.body:
        return "its task hides arguments with argsrepr or kwargsrepr. Use postroom job ID --export"
    return export_obstacle(story)
