"""Reads the route and the user of a request, and converts timestamps for display."""

import re
from datetime import datetime
from typing import Any

from django.contrib.auth import SESSION_KEY
from django.http import HttpRequest
from django.utils import timezone
from django.utils.functional import SimpleLazyObject


def route_of(request: HttpRequest) -> str:
    """Returns the request's URL pattern without converters, such as ``/orders/<id>/``, or "" if the URL has not been
    resolved to a view."""
    match = request.resolver_match
    return "" if match is None else "/" + re.sub(r"<\w+:", "<", match.route)


def user_of(request: HttpRequest) -> Any:
    """Returns the request's authenticated user or that user's id, or None, without loading the user.

    For a lazy ``request.user``, it returns the id in the session, and only if the session was already accessed.
    Loading it here could query the database, and would mark a public page as private (``Vary: Cookie``)."""
    user = getattr(request, "user", None)
    if isinstance(user, SimpleLazyObject):
        return request.session.get(SESSION_KEY) if request.session.accessed else None
    return user if user is not None and user.is_authenticated else None


def local(at: float) -> datetime:
    """Converts seconds since the epoch to a datetime in the default time zone."""
    return datetime.fromtimestamp(at, timezone.get_default_timezone())
