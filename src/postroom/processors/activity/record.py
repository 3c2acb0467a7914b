"""Counts page views in memory, and publishes the counts every few seconds.

Recording a view is one ``append`` without a lock, so a request never waits. A background thread publishes. While the
broker is unavailable, views are buffered up to a limit."""

import time
from collections import defaultdict, deque
from typing import Any, NamedTuple

from django.apps import apps

from postroom.django.toolkit import is_per_tenant, selected_schema
from postroom.processors.publisher import BackgroundPublisher
from postroom.processors.users import id_of

from .queues import Views, user_activity

MAX_BUFFERED = 100_000
"""The number of views that are buffered while the broker is unavailable. Beyond it, the oldest are dropped."""
MAX_PER_EVENT = 100
"""The number of totals in one event. Further ones go into further events, so that each stays small."""

# Longer texts are truncated, because these are the widths of the columns of ``models.UserActivity``.
_USER_WIDTH = 64
_PAGE_WIDTH = 200
_CLIENT_WIDTH = 50


class _View(NamedTuple):
    """One page view. ``user`` is the user's id, or "" if nobody is signed in. ``schema`` has its tables."""

    schema: str
    user: str
    page: str
    client: str
    viewed_at: float


class _ViewGroup(NamedTuple):
    """What views must have in common to be counted in one total.

    A total keeps only the time of its last view. Grouping by minute preserves when a user was active, even if the
    views were buffered for a long time."""

    schema: str
    minute: int
    user: str
    page: str
    client: str


class _ViewRecorder(BackgroundPublisher[list[Views]]):
    """Buffers page views, and publishes them aggregated by minute, user, page and client."""

    what = "page views"
    period = 5.0  # seconds between two publishes
    queue = user_activity

    def reset(self) -> None:
        super().reset()
        self._waiting: deque[_View] = deque(maxlen=MAX_BUFFERED)

    def add(self, page: str, user: Any = None, client: str = "") -> None:
        """Records a page view. The middleware calls this for HTML pages; call it yourself for other screens, such as
        those of a mobile app.

        ``page`` is a name or a route such as ``/orders/<id>/``, not a URL, because each distinct text is a row of the
        report. ``user`` is the user or the id; None and AnonymousUser mean that nobody is signed in. ``client`` is a
        type of client, such as ``phone``."""
        is_anonymous = getattr(user, "pk", user) is None  # true of None, and of AnonymousUser, whose pk is None
        user_id = "" if is_anonymous else id_of(user)
        view = _View(_schema(), user_id[:_USER_WIDTH], page[:_PAGE_WIDTH], client[:_CLIENT_WIDTH], time.time())
        self._waiting.append(view)
        self.start()

    def take(self) -> list[tuple[str, list[Views]]]:
        """Removes the buffered views, and returns their totals, split into one list for each event."""
        by_group: dict[_ViewGroup, Views] = {}
        # Requests keep appending, so this takes only as many views as there are now.
        for _ in range(len(self._waiting)):
            schema, user, page, client, viewed_at = self._waiting.popleft()
            minute = int(viewed_at // 60)
            group = _ViewGroup(schema, minute, user, page, client)
            if group not in by_group:
                by_group[group] = Views(user, page, client, count=0, last=viewed_at)
            total = by_group[group]
            total.count += 1
            total.last = max(total.last, viewed_at)
        by_schema: defaultdict[str, list[Views]] = defaultdict(list)
        for group, total in by_group.items():
            by_schema[group.schema].append(total)
        return [
            (schema, totals[start : start + MAX_PER_EVENT])
            for schema, totals in by_schema.items()
            for start in range(0, len(totals), MAX_PER_EVENT)
        ]


def _schema() -> str:
    """Returns the caller's schema of django-tenants if that has the tables of this app, and otherwise ""."""
    schema = selected_schema()
    if not schema:
        return ""
    app = apps.get_containing_app_config(__name__)
    return schema if app is not None and is_per_tenant(app.label) else ""


_recorder = _ViewRecorder()
record_view = _recorder.add
publish_views = _recorder.publish
