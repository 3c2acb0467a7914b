"""Data retention for errors: deletes old rows, and erases a user's data."""

import time
from collections.abc import Iterator
from typing import Any

from django.db.models import QuerySet

from postroom.django.toolkit import Value, on_primary
from postroom.processors.durations import DAY, seconds_of_setting
from postroom.processors.rows import erase_rows
from postroom.processors.users import email_of, id_of

from .models import ErrorKind, ErrorSample, SourceMap
from .secrets import REMOVED


def forget(user: Any) -> None:
    """Deletes the reports of this user's errors, and those that contain the user's e-mail address. The counts stay.
    Pass the user object, because the address cannot be read from an id."""
    ErrorSample.objects.filter(user=id_of(user)).delete()
    if hasattr(user, "get_email_field_name") and (address := email_of(user)):
        erase(Value(address), delete=True)


def erase(value: Value, delete: bool) -> int:
    """Returns the number of reports and error kinds that contain the value. With ``delete``, it also deletes those
    reports, and removes the value from the texts of those kinds."""
    limits = {"title": 200, "message": 500, "place": 300}  # the widths of the columns
    kinds = [
        (kind, texts)
        for kind, *texts in on_primary(ErrorKind.objects).values_list("pk", *limits)
        if any(map(value.in_text, texts))
    ]
    for kind, texts in kinds if delete else ():
        changes = zip(limits.items(), texts, strict=True)
        ErrorKind.objects.filter(pk=kind).update(
            **{name: value.removed_from(text, REMOVED)[:limit] for (name, limit), text in changes}
        )
    return len(kinds) + erase_rows(ErrorSample, "report", value, delete=delete)


def expired() -> Iterator[QuerySet[Any]]:
    """Yields the errors that have not occurred for ``ERRORS_KEPT`` days (90), and older reports and source maps."""
    oldest = time.time() - seconds_of_setting("ERRORS_KEPT", 90, DAY)
    yield ErrorSample.objects.filter(at__lt=oldest)
    yield ErrorKind.objects.filter(last_seen__lt=oldest)
    yield SourceMap.objects.filter(stored__lt=oldest)
