"""The middleware that attributes queries to the request that makes them."""

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from asgiref.sync import iscoroutinefunction
from django.http import HttpRequest
from django.utils.decorators import sync_and_async_middleware

from postroom.django.toolkit import has_users_per_tenant, selected_schema
from postroom.processors.pages import route_of, user_of
from postroom.processors.users import id_of

from .collect import collect
from .measure import RequestQueries, request_queries

log = logging.getLogger("postroom")


@sync_and_async_middleware
def find_slow_queries(get_response: Callable[[HttpRequest], Any]) -> Callable[[HttpRequest], Any]:
    """Returns middleware that collects each request's slow and repeated queries. Put it first in MIDDLEWARE. It never
    blocks a request or makes it fail."""
    if iscoroutinefunction(get_response):

        async def respond_async(request: HttpRequest) -> Any:
            with _track_queries(request):
                return await get_response(request)

        return respond_async

    def respond(request: HttpRequest) -> Any:
        with _track_queries(request):
            return get_response(request)

    return respond


@contextmanager
def _track_queries(request: HttpRequest) -> Iterator[None]:
    """Tracks the queries made inside the block, then collects the slow and repeated ones with the request's route and
    user."""
    queries = RequestQueries()
    token = request_queries.set(queries)
    try:
        yield
    finally:
        request_queries.reset(token)
        try:
            if measured := queries.slow_or_repeated():
                # In the report, the id of a tenant's own user would stand for somebody else.
                user = None if selected_schema() and has_users_per_tenant() else user_of(request)
                # Both are truncated to the widths of their columns in ``models.SlowQuery``.
                page = route_of(request)[:200]
                user_id = "" if user is None else id_of(user)[:64]
                collect(measured, page, user_id)
        except Exception:  # collecting must never break the page
            log.exception(
                "the slow queries of %s were not collected because of the error below. The response is not affected",
                request.path,
            )
