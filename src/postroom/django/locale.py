"""Runs a job with the language and the time zone that were active at its enqueue, and knows the project's zone."""

import inspect
import logging
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from datetime import datetime, timedelta
from typing import Any

from django.conf import settings
from django.utils import timezone, translation

from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers
from postroom.base.wire.reserved_names import SCHEDULES
from postroom.extend import Attempt, Extension, Handler, assignments, current
lazy from postroom.base.schedules.schedule_doubts import find_missing_zone


class Locale(Extension):
    """Sends the language and the time zone where they are not the project's defaults, and activates them."""

    def context_headers(self) -> Headers:
        headers: Headers = {}
        if (language := translation.get_language()) not in (None, settings.LANGUAGE_CODE):
            headers[h.LANGUAGE] = language
        if settings.USE_TZ and (zone := timezone.get_current_timezone()) is not timezone.get_default_timezone():
            name = getattr(zone, "key", None) or getattr(zone, "zone", None)  # of zoneinfo or of pytz
            headers[h.TIME_ZONE] = name or int(datetime.now(zone).utcoffset().total_seconds())  # type: ignore[union-attr]
        return headers

    def uses_local_times(self) -> bool:
        return not settings.USE_TZ

    def time_zone(self) -> str:
        return settings.TIME_ZONE or ""

    def before_serving(self, queues: Sequence[str]) -> None:
        for queue, assignment in assignments().items():
            schedule = assignment.schedule if queue in queues else None
            if schedule is not None and (doubt := find_missing_zone(schedule, current().extensions.time_zone())):
                logging.getLogger("postroom").error("%s: %s", queue, doubt)

    def wrap(self, queue: str, handler: Handler) -> Handler:
        # A batch, like a sweep of the schedules, works for many callers at once.
        if queue == SCHEDULES or current().registry.assignments[queue].kind.is_batch:
            return handler

        def localized(attempt: Attempt) -> Any:
            headers = attempt.messages[0].headers
            if h.LANGUAGE not in headers and h.TIME_ZONE not in headers:
                return handler(attempt)
            with _activated(headers):
                return handler(attempt)

        async def localized_async(attempt: Attempt) -> Any:
            headers = attempt.messages[0].headers
            if h.LANGUAGE not in headers and h.TIME_ZONE not in headers:
                return await handler(attempt)
            with _activated(headers):
                return await handler(attempt)

        return localized_async if inspect.iscoroutinefunction(handler) else localized


@contextmanager
def _activated(headers: Headers) -> Iterator[None]:
    with ExitStack() as stack:
        if language := h.text(headers, h.LANGUAGE):
            stack.enter_context(translation.override(language))
        if name := h.text(headers, h.TIME_ZONE):
            stack.enter_context(timezone.override(name))
        elif (offset := h.moment(headers, h.TIME_ZONE)) is not None:
            stack.enter_context(timezone.override(timezone.get_fixed_timezone(timedelta(seconds=offset))))
        yield
