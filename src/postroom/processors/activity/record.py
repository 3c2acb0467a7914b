"""Counts page views in memory, and publishes the counts every few seconds.

Recording a view is one ``append`` without a lock, so a request never waits. A background thread publishes. While the
broker is unavailable, views are buffered up to a limit."""

import time
from collections import deque
from typing import Any

from postroom.processors.publisher import BackgroundPublisher
from postroom.processors.users import id_of

from .queues import Views, user_activity

MAX_BUFFERED = 100_000
"""The number of views that are buffered while the broker is unavailable. Beyond it, the oldest are dropped."""
MAX_PER_EVENT = 100


class _ViewRecorder(BackgroundPublisher[list[Views]]):
    """Buffers page views, and publishes them aggregated by minute, user, page and client."""

    what, period, queue = "page views", 5.0, user_activity

    def reset(self) -> None:
        super().reset()
        self._waiting: deque[tuple[str, str, str, float]] = deque(maxlen=MAX_BUFFERED)

    def add(self, page: str, user: Any = None, client: str = "") -> None:
        """Records a page view. The middleware calls this for HTML pages; call it yourself for other screens, such as
        those of a mobile app.

        ``page`` is a name or a route such as ``/orders/<id>/``, not a URL, because each distinct text is a row of the
        report. ``user`` is the user or the id; None and AnonymousUser mean that nobody is signed in. ``client`` is a
        type of client, such as ``phone``."""
        name = "" if getattr(user, "pk", user) is None else id_of(user)  # Django's AnonymousUser has no id
        self._waiting.append((name[:64], page[:200], client[:50], time.time()))
        self.start()

    def take(self) -> list[list[Views]]:
        counted: dict[tuple[int, str, str, str], Views] = {}
        for _ in range(len(self._waiting)):
            user, page, client, at = self._waiting.popleft()
            same = counted.setdefault((int(at // 60), user, page, client), Views(user, page, client, 0, at))
            same.count += 1
            same.last = max(same.last, at)
        views = list(counted.values())
        return [views[at : at + MAX_PER_EVENT] for at in range(0, len(views), MAX_PER_EVENT)]


_recorder = _ViewRecorder()
record_view, publish_views = _recorder.add, _recorder.publish
