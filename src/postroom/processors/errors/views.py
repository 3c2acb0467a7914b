"""The pages that show errors. Only staff may see them, unless the setting ERRORS_VISIBLE_TO names a function that
decides. Messages and reports also need the permission to see payloads."""

import time
from typing import Any
from urllib.parse import urljoin

import msgspec
from django.core.exceptions import BadRequest
from django.core.paginator import Paginator
from django.db.models import Max, QuerySet
from django.http import HttpRequest, HttpResponse, QueryDict
from django.shortcuts import get_object_or_404, redirect, render
from django.template.defaultfilters import pluralize
from django.views.decorators.csrf import csrf_protect
from django.views.decorators.http import require_http_methods

from postroom.django.toolkit import acts_once, may_see_payloads, on_primary, read_notice, show_notice, visible_to
from postroom.processors.pages import local

from .models import ErrorKind, ErrorSample
from .queues import Report, errors

PAGE_SIZE = 50


@require_http_methods(["GET", "HEAD", "POST"])
@visible_to("ERRORS_VISIBLE_TO")
@csrf_protect
@acts_once
def overview(request: HttpRequest) -> HttpResponse:
    """Lists the open or the resolved errors, latest first. POST resolves, reopens or deletes the selected ones, or
    all that are listed."""
    resolved = "resolved" in request.GET
    source = request.GET.get("from")
    kinds = on_primary(ErrorKind.objects).filter(resolved__isnull=not resolved)
    if source in ("site", "public"):
        kinds = kinds.filter(public=source == "public")
    if request.method == "POST":
        _apply_action(request, _selected(kinds, request.POST))
        return redirect(request.get_full_path())
    page = Paginator(kinds.order_by("-last_seen", "kind"), PAGE_SIZE).get_page(request.GET.get("page"))
    _hide_messages(request.user, list(page))
    context = {
        "root": request.path,
        "resolved": resolved,
        "source": source,
        "page": page,
        "rows": [(kind, local(kind.last_seen)) for kind in page],
        "last_action": read_notice(request),
        "now": str(time.time()),
    }
    return render(request, "postroom/errors/overview.html", context)


def _hide_messages(user: Any, kinds: list[ErrorKind]) -> None:
    """Leaves only the exception's type and its place in the code of each kind whose latest report the user may not
    see. The kinds are not saved."""
    samples = on_primary(ErrorSample.objects).filter(kind__in=kinds)
    latest = samples.values("kind").annotate(latest=Max("pk")).values_list("latest", flat=True)
    stored = samples.filter(pk__in=list(latest)).values_list("kind", "report")
    reports = {kind: _decode(text) for kind, text in stored}
    for kind in kinds:
        report = reports.get(kind.kind)
        if _may_read(user, report):
            continue
        kind.message = ""
        if report is None or kind.public or kind.place == report.url[:300]:
            kind.place = ""  # it may be the address of a page
        if report is None:
            kind.title = "Error"
        elif not report.exceptions:
            kind.title = "Log message"
        else:  # The stored title may be a job's reason.
            kind.title = "Failed job" if report.is_given_up else report.exceptions[-1].type


def _may_read(user: Any, report: Report | None) -> bool:
    """Returns whether the user may see the payloads of the failed job's queue, or else those of ``errors``."""
    queue = report and (report.queue or report.details.get("queue"))
    return may_see_payloads(user, queue or errors.name)


def _decode(text: str) -> Report:
    return msgspec.json.decode(text, type=Report)


def _selected(kinds: QuerySet[ErrorKind], form: QueryDict) -> QuerySet[ErrorKind]:
    """Returns the errors that a form applies to: the checked ones, or all that last occurred no later than its field
    ``until``."""
    if "until" not in form:
        return kinds.filter(kind__in=form.getlist("kind"))
    try:
        return kinds.filter(last_seen__lte=float(str(form["until"])))  # the user has not seen later ones
    except ValueError:
        raise BadRequest("until must be a time in seconds") from None


def _apply_action(request: HttpRequest, kinds: QuerySet[ErrorKind]) -> None:
    if "delete" in request.POST:
        past_tense = "deleted"
        count = kinds.count()
        kinds.delete()
    else:
        past_tense = "reopened" if "reopen" in request.POST else "resolved"
        count = kinds.update(resolved=None if "reopen" in request.POST else time.time(), news="")
    show_notice(request, f"{count:,} error{pluralize(count)} {past_tense}.")


@require_http_methods(["GET", "HEAD", "POST"])
@visible_to("ERRORS_VISIBLE_TO")
@csrf_protect
@acts_once
def error(request: HttpRequest, kind: str) -> HttpResponse:
    """Shows one error with one of its latest reports. POST resolves, reopens or deletes it."""
    error_kind = get_object_or_404(on_primary(ErrorKind.objects), kind=kind)
    root = urljoin(request.path, "../")
    if request.method == "POST":
        _apply_action(request, ErrorKind.objects.filter(kind=kind))
        return redirect(root)
    samples = list(on_primary(ErrorSample.objects).filter(kind=error_kind).order_by("-pk"))
    wanted_id = request.GET.get("report")
    sample = next((row for row in samples if str(row.pk) == wanted_id), samples[0] if samples else None)
    report = _decode(sample.report) if sample else None
    is_readable = _may_read(request.user, report)
    if not is_readable:
        sample = report = None
    _hide_messages(request.user, [error_kind])
    context = {
        "root": root,
        "error": error_kind,
        "first_seen": local(error_kind.first_seen),
        "last_seen": local(error_kind.last_seen),
        "releases": [(name, count) for name, (count, _) in error_kind.releases.items() if name],
        "samples": [(row.pk, local(row.at)) for row in samples],
        "sample": sample,
        "report": report,
        "is_readable": is_readable,
        "exceptions": [
            (exception, [(frame, list(enumerate(frame.source, frame.first))) for frame in exception.frames[::-1]])
            for exception in (report.exceptions[::-1] if report else ())
        ],
    }
    return render(request, "postroom/errors/error.html", context)
