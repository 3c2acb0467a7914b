"""The activity report. Only staff may see it, unless the setting ACTIVITY_VISIBLE_TO names a function that
decides. What it says about individual people also needs the permission to see payloads."""

import csv
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from itertools import islice
from types import SimpleNamespace
from typing import Any
from urllib.parse import urljoin

from django.core.exceptions import PermissionDenied
from django.db.models import Count, F, OuterRef, QuerySet, Subquery, Sum
from django.db.models.functions import Coalesce
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseBase, StreamingHttpResponse
from django.shortcuts import render
from django.utils import translation
from django.utils.timesince import timesince
from django.views.decorators.http import require_safe

from postroom.django.toolkit import may_see_payloads, visible_to
from postroom.processors.pages import local
from postroom.processors.users import find_users

from .chart import bar_chart, timeline
from .models import ActiveUser, PageDay, Period, Person, UserActivity, UserActivityInterval
from .periods import recent_starts
from .queues import user_activity

MAX_ROWS = 12
CHART_COLUMNS = {Period.DAY: (30, 7), Period.WEEK: (26, 5), Period.MONTH: (12, 3)}  # (columns, columns per label)
TIMELINE_DAYS = 14
LAPSED_AFTER = 14 * 86400.0
REGULAR_MIN_DAYS = 3


@require_safe
@visible_to("ACTIVITY_VISIBLE_TO")
def report(request: HttpRequest) -> HttpResponse:
    """Shows active users by day, week or month, the busiest pages, and the users who were last seen or have
    lapsed."""
    by = request.GET.get("by")
    period = Period(by) if by in Period.values else Period.DAY
    number, every = CHART_COLUMNS[period]
    active = active_users(period, number)
    columns = [(_label(period, start), count) for start, count in active]
    shows_people = _may_see_people(request)
    context = {
        "root": request.path,
        "period": period,
        "periods": Period.values,
        "figures": [(name, before, *_current_and_previous(unit)) for unit, name, before in FIGURES],
        "chart": bar_chart(columns, every),
        "table": columns[::-1],
        "pages": _with_bar_widths(busiest_pages(active[0][0], MAX_ROWS)),
        "shows_people": shows_people,
        "last_seen": list(person_rows(last_seen()[:MAX_ROWS])) if shows_people else [],
        "gone": list(person_rows(lapsed_users()[:MAX_ROWS])) if shows_people else [],
    }
    return render(request, "postroom/activity/report.html", context)


def _may_see_people(request: HttpRequest) -> bool:
    return may_see_payloads(request.user, user_activity.name)


FIGURES = (
    (Period.DAY, "Today", "yesterday"),
    (Period.WEEK, "This week", "last week"),
    (Period.MONTH, "This month", "last month"),
)


def _current_and_previous(period: Period) -> tuple[int, int]:
    (_, before), (_, now) = active_users(period, 2)
    return now, before


def _label(period: Period, start: date) -> str:
    return f"{start:%b %Y}" if period is Period.MONTH else f"{start.day} {start:%b}"


@require_safe
@visible_to("ACTIVITY_VISIBLE_TO")
def person(request: HttpRequest, user: str) -> HttpResponse:
    """Shows one user's activity: a timeline of the two weeks up to the last visit, and the most viewed pages."""
    if not _may_see_people(request):
        raise PermissionDenied
    row = last_seen().filter(user=user).first()
    if row is None:
        raise Http404("this user has not been seen")
    last = local(row.last_seen)
    days = [last.date() - timedelta(days=number) for number in range(TIMELINE_DAYS)]
    since = datetime.combine(days[-1], datetime.min.time(), last.tzinfo)
    spans = UserActivityInterval.objects.filter(user=user, end__gte=since.timestamp())
    pages = UserActivity.objects.filter(user=user).values_list("page").annotate(views=Sum("count"))
    context = {
        "seen": next(person_rows([row])),
        "chart": timeline([(local(span.start), local(span.end)) for span in spans], days, last.tzinfo),
        "pages": _with_bar_widths(pages.order_by("-views", "page")[:MAX_ROWS]),
        "root": urljoin(request.path, "../" * (2 + user.count("/"))),  # a slash in the id adds a level
    }
    return render(request, "postroom/activity/person.html", context)


def _with_bar_widths(pages: Iterable[tuple[str, int]]) -> list[tuple[str, int, float]]:
    """Returns the (page, views) rows with the width of each page's bar, in percent of the first row's. The rows must
    be sorted with the most views first."""
    rows = list(pages)
    return [(page, views, round(100 * views / rows[0][1], 1)) for page, views in rows]


@require_safe
@visible_to("ACTIVITY_VISIBLE_TO")
def export(request: HttpRequest, table: str) -> HttpResponseBase:
    """Streams one of the tables in ``EXPORTS`` as a CSV file."""
    if table not in EXPORTS:
        raise Http404(f"there are {', '.join(EXPORTS)}")
    if table == "people" and not _may_see_people(request):
        raise PermissionDenied
    writer = csv.writer(SimpleNamespace(write=str))  # returns each line, so that it can be sent at once
    lines = (writer.writerow([_escape_formula(value) for value in row]) for row in EXPORTS[table]())
    headers = {"Content-Disposition": f'attachment; filename="{table}.csv"'}
    return StreamingHttpResponse(lines, content_type="text/csv; charset=utf-8", headers=headers)


def _active_rows() -> Iterator[tuple[Any, ...]]:
    yield "period", "start", "active users"
    for period, (number, _) in CHART_COLUMNS.items():
        yield from ((period.value, start, count) for start, count in active_users(period, number))


def _page_rows() -> Iterator[tuple[Any, ...]]:
    start = recent_starts(Period.DAY, CHART_COLUMNS[Period.DAY][0])[0]
    yield "page", f"views since {start}"
    yield from busiest_pages(start)


def _people_rows() -> Iterator[tuple[Any, ...]]:
    yield "user", "name", "last seen", "active days"
    people = last_seen().iterator(chunk_size=CHUNK_SIZE)
    while chunk := list(islice(people, CHUNK_SIZE)):
        yield from ((row.user, row.name, row.last.isoformat(" ", "seconds"), row.days) for row in person_rows(chunk))


EXPORTS = {"active-users": _active_rows, "pages": _page_rows, "people": _people_rows}
CHUNK_SIZE = 1000


def _escape_formula(value: Any) -> Any:
    """Prefixes a CSV cell with ``'`` if a spreadsheet would evaluate it as a formula. Cells contain names that users
    have chosen."""
    return f"'{value}" if isinstance(value, str) and value.startswith(("=", "+", "-", "@", "\t", "\r")) else value


@dataclass(frozen=True)
class PersonRow:
    """A user as the report shows them. ``days`` is the number of days on which the user was active."""

    user: str
    name: str
    last: datetime
    days: int

    @property
    def ago(self) -> str:
        """The time since the last visit, as English text such as "3 days ago"."""
        seconds = time.time() - self.last.timestamp()
        with translation.override("en"):  # the rest of the page is not translated either
            return "just now" if seconds < 60 else f"{timesince(self.last, depth=1)} ago"


def active_users(period: Period, number: int) -> list[tuple[date, int]]:
    """Returns the start date and the number of active users for each of the last ``number`` periods, oldest first."""
    starts = recent_starts(period, number)
    counts = ActiveUser.objects.filter(period=period, start__gte=starts[0]).values_list("start")
    numbers = dict(counts.annotate(number=Count("pk")))
    return [(start, numbers.get(start, 0)) for start in starts]


def busiest_pages(since: date, limit: int | None = None) -> list[tuple[str, int]]:
    """Returns up to ``limit`` pages with their numbers of views since a day, busiest first."""
    pages = PageDay.objects.filter(day__gte=since).values_list("page").annotate(number=Sum("views"))
    return list(pages.order_by("-number", "page")[:limit])


def last_seen() -> QuerySet[Person]:
    """Returns all users who have been seen, most recent first, annotated with their number of active ``days``."""
    active = ActiveUser.objects.filter(period=Period.DAY, user=OuterRef("user")).order_by().values("user")
    days = Coalesce(Subquery(active.annotate(number=Count("pk")).values("number")), 0)
    return Person.objects.filter(last_seen__gt=0).annotate(days=days).order_by(F("last_seen").desc(), "user")


def lapsed_users() -> QuerySet[Person]:
    """Returns the users who were active on at least three days, but not in the last two weeks."""
    return last_seen().filter(last_seen__lt=time.time() - LAPSED_AFTER, days__gte=REGULAR_MIN_DAYS)


def person_rows(people: Iterable[Any]) -> Iterator[PersonRow]:
    """Yields a ``PersonRow`` for each result of ``last_seen``. Its name is ``str(user)``, or "user <id>" if the user
    does not exist."""
    people = list(people)
    users = find_users([record.user for record in people])
    for record in people:
        name = str(users.get(record.user, f"user {record.user}"))
        yield PersonRow(record.user, name, local(record.last_seen), record.days)
