"""The pages that show slow queries. Only staff may see them, unless the setting SLOW_QUERIES_VISIBLE_TO names a
function that decides. The name of a query's user also needs the permission to see payloads."""

import re
from urllib.parse import urljoin

import sqlparse
from django.core.paginator import Paginator
from django.http import HttpRequest, HttpResponse
from django.shortcuts import get_object_or_404, redirect, render
from django.views.decorators.csrf import csrf_protect
from django.views.decorators.http import require_http_methods, require_safe
from sqlparse.exceptions import SQLParseError

from postroom.django.toolkit import acts_once, may_see_payloads, on_primary, read_notice, show_notice, visible_to
from postroom.processors.pages import local
from postroom.processors.users import find_users

from .durations import percentile
from .models import SlowQuery
from .queues import slow_queries

PAGE_SIZE = 50


@require_safe
@visible_to("SLOW_QUERIES_VISIBLE_TO")
@acts_once
def overview(request: HttpRequest) -> HttpResponse:
    """Lists the slow queries, or the repeated ones, by the total time that they have taken."""
    repeated = "repeated" in request.GET
    queries = on_primary(SlowQuery.objects).order_by("-seconds", "kind")
    queries = queries.filter(times__gt=1) if repeated else queries.filter(times=1)
    page = Paginator(queries, PAGE_SIZE).get_page(request.GET.get("page"))
    rows = [
        (query, _title(query.sql), _format_duration(query.seconds), _format_percentile(query, 95)) for query in page
    ]
    context = {
        "root": request.path,
        "repeated": repeated,
        "page": page,
        "rows": rows,
        "last_action": read_notice(request),
    }
    return render(request, "postroom/slow_queries/overview.html", context)


@require_http_methods(["GET", "HEAD", "POST"])
@visible_to("SLOW_QUERIES_VISIBLE_TO")
@csrf_protect
@acts_once
def query(request: HttpRequest, kind: str) -> HttpResponse:
    """Shows one query with its statistics. POST deletes it."""
    slow_query = get_object_or_404(on_primary(SlowQuery.objects), kind=kind)
    root = urljoin(request.path, "../")
    if request.method == "POST":
        slow_query.delete()
        show_notice(request, "The query was deleted.")
        return redirect(root)
    if not may_see_payloads(request.user, slow_queries.name):
        slow_query.user = ""
    context = {
        "root": root,
        "query": slow_query,
        "sql": _indented(slow_query.sql),
        "total": _format_duration(slow_query.seconds),
        "median": _format_percentile(slow_query, 50),
        "most": _format_percentile(slow_query, 95),
        "slowest": _format_duration(slow_query.slowest),
        "at": local(slow_query.at),
        "last_seen": local(slow_query.last_seen),
        "who": find_users([slow_query.user]).get(slow_query.user, slow_query.user) if slow_query.user else "",
    }
    return render(request, "postroom/slow_queries/query.html", context)


def _title(sql: str) -> str:
    """Returns the SQL with a long list of columns replaced by "…", because the tables and conditions tell more."""
    return re.sub(r"^SELECT .{30,}? FROM ", "SELECT … FROM ", sql)


def _indented(sql: str) -> str:
    try:
        return str(sqlparse.format(sql, reindent=True))
    except SQLParseError:  # nested too deeply
        return sql


def _format_percentile(query: SlowQuery, percent: float) -> str:
    return _format_duration(min(percentile(query.durations, percent), query.slowest))


def _format_duration(seconds: float) -> str:
    """Formats a duration in milliseconds or seconds, such as ``1.3 ms``. Only numbers below 10 have a decimal."""
    # The thresholds are the values that round up to 1 s, 10 ms and 10 s.
    if seconds < 0.9995:
        return f"{seconds * 1000:.{0 if seconds >= 0.00995 else 1}f} ms"
    return f"{seconds:,.{0 if seconds >= 9.95 else 1}f} s"
