"""The handler that stores page views. The tables do not depend on the order in which events arrive."""

from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import Any

from django.db import connections, models, router

from postroom import BatchWorker, assign_queue
from postroom.django.toolkit import atomic_for, on_primary, postroom_database
from postroom.processors.rows import lock

from .keep import retention_cutoff
from .models import ActiveUser, PageDay, Period, Person, UserActivity, UserActivityInterval
from .periods import date_of, start_of
from .queues import Views, user_activity

MAX_IDLE = 15 * 60.0
"""The longest pause within one interval of activity, in seconds."""

Span = tuple[float, float]


@assign_queue(user_activity, batch_size=100, batch_seconds=1, once=True, using=postroom_database(), timeout=60)
class ActivityWorker(BatchWorker[list[Views]]):
    """Stores page views. With ``once=True``, each batch is a transaction, and an event that is delivered twice is
    counted once."""

    def consume_batch(self, events: list[list[Views]]) -> None:
        oldest = retention_cutoff()
        views = [view for views in events for view in views if view.last >= oldest]
        with atomic_for(Person):
            _record_users([view for view in views if view.user])
            _update_page_counts(views)


def _record_users(views: list[Views]) -> None:
    """Updates all per-user tables from the views of signed-in users. Views from before a user was forgotten are
    ignored."""
    # The lock on a Person row guards all other rows of that user.
    locked = lock(Person, [Person(user=user, last_seen=0) for user in {view.user for view in views}])
    people = {person.user: person for person in locked}
    views = [view for view in views if view.last > people[view.user].forgotten]
    _update_user_counts(views)
    _update_intervals(views)
    days = {(date_of(view.last), view.user) for view in views}
    active = {(period, start_of(period, day), user) for day, user in days for period in Period}
    ActiveUser.objects.bulk_create(
        [ActiveUser(period=period, start=start, user=user) for period, start, user in sorted(active)],
        ignore_conflicts=True,
    )
    for view in views:
        person = people[view.user]
        person.last_seen = max(person.last_seen, view.last)
    _upsert(Person, people.values(), ["user"], ["last_seen"])


def _update_user_counts(views: list[Views]) -> None:
    stored_rows = on_primary(UserActivity.objects).filter(
        user__in={view.user for view in views}, page__in={view.page for view in views}
    )
    stored = {
        (user, page, client): (count, last)
        for user, page, client, count, last in stored_rows.values_list(
            "user", "page", "client", "count", "last_visit"
        )
    }
    totals: dict[tuple[str, str, str], tuple[int, float]] = {}
    for view in views:
        key = (view.user, view.page, view.client)
        count, last = totals.get(key) or stored.get(key, (0, 0.0))
        totals[key] = (count + view.count, max(last, view.last))
    rows = [
        UserActivity(user=user, page=page, client=client, count=count, last_visit=last)
        for (user, page, client), (count, last) in totals.items()
    ]
    _upsert(UserActivity, rows, ["user", "page", "client"], ["count", "last_visit"])


def _update_intervals(views: list[Views]) -> None:
    """Merges the times of the views into each user's stored intervals of activity."""
    if not views:
        return
    new_spans: defaultdict[str, set[Span]] = defaultdict(set)
    for view in views:
        new_spans[view.user].add((view.last, view.last))
    times = [view.last for view in views]
    nearby_rows = on_primary(UserActivityInterval.objects).filter(
        user__in=new_spans, end__gte=min(times) - MAX_IDLE, start__lte=max(times) + MAX_IDLE
    )
    stored_spans: defaultdict[str, dict[Span, int]] = defaultdict(dict)
    for pk, user, start, end in nearby_rows.values_list("pk", "user", "start", "end"):
        stored_spans[user][start, end] = pk
    obsolete = []
    new = []
    for user, spans in new_spans.items():
        merged = set(_merged(spans | stored_spans[user].keys()))
        obsolete += [pk for span, pk in stored_spans[user].items() if span not in merged]
        new += [
            UserActivityInterval(user=user, start=start, end=end) for start, end in merged - stored_spans[user].keys()
        ]
    UserActivityInterval.objects.filter(pk__in=obsolete).delete()
    UserActivityInterval.objects.bulk_create(new)


def _merged(spans: Iterable[Span]) -> list[Span]:
    """Returns the spans in order, with those merged that are at most ``MAX_IDLE`` seconds apart."""
    merged: list[Span] = []
    for start, end in sorted(spans):
        if merged and start - merged[-1][1] <= MAX_IDLE:
            merged[-1] = (merged[-1][0], max(merged[-1][1], end))
        else:
            merged.append((start, end))
    return merged


def _update_page_counts(views: list[Views]) -> None:
    counts: Counter[tuple[Any, str]] = Counter()
    for view in views:
        counts[date_of(view.last), view.page] += view.count
    keys = sorted(counts)
    PageDay.objects.bulk_create([PageDay(day=day, page=page, views=0) for day, page in keys], ignore_conflicts=True)
    rows = PageDay.objects.select_for_update().order_by("day", "page")
    locked_rows = rows.filter(day__in={day for day, _ in keys}, page__in={page for _, page in keys})
    changed = [row for row in locked_rows if (row.day, row.page) in counts]
    for row in changed:
        row.views += counts[row.day, row.page]
    _upsert(PageDay, changed, ["day", "page"], ["views"])


def _upsert(model: type[models.Model], rows: Iterable[Any], unique: list[str], changed: list[str]) -> None:
    """Inserts the rows. Where one with the same ``unique`` fields exists, updates its ``changed`` fields instead."""
    database = connections[router.db_for_write(model)]
    target = unique if database.features.supports_update_conflicts_with_target else None  # not on MariaDB
    model._default_manager.bulk_create(rows, update_conflicts=True, unique_fields=target, update_fields=changed)
