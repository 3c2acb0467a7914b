"""Data retention for activity: deletes old rows, and erases a user's data."""

import time
from typing import Any

from django.conf import settings
from django.db import transaction

from postroom.processors.users import id_of

from .models import ActiveUser, PageDay, Person, UserActivity, UserActivityInterval
from .periods import date_of


def forget(user: Any) -> None:
    """Deletes all activity of a user, given as an object or an id.

    The id itself stays for the retention period, so that earlier views that arrive late are ignored. The totals of
    each page stay too, because they are anonymous."""
    name = id_of(user)
    with transaction.atomic():
        # Update Person first: this waits for any worker that has locked the row to write this user's activity.
        Person.objects.update_or_create(user=name, defaults={"last_seen": 0, "forgotten": time.time()})
        for model in (UserActivity, UserActivityInterval, ActiveUser):
            model._default_manager.filter(user=name).delete()


def retention_cutoff() -> float:
    """Returns the time before which activity is deleted, in seconds since the epoch: ``ACTIVITY_KEPT`` days ago."""
    return time.time() - 86400 * float(getattr(settings, "ACTIVITY_KEPT", 400))


def delete_old() -> None:
    """Deletes activity that is older than ``ACTIVITY_KEPT`` days. The worker calls it each hour."""
    oldest = retention_cutoff()
    UserActivity.objects.filter(last_visit__lt=oldest).delete()
    UserActivityInterval.objects.filter(end__lt=oldest).delete()
    ActiveUser.objects.filter(start__lt=date_of(oldest)).delete()
    PageDay.objects.filter(day__lt=date_of(oldest)).delete()
    Person.objects.filter(last_seen__lt=oldest, forgotten__lt=oldest).delete()
