"""Finds the events that wait for the caller's commit, so that the caller does not wait for their results."""

import sys

from postroom.core.runtime.database import UncommittedPublish
from postroom.core.runtime.runtime import current
lazy from postroom.core.outbox.connection import uncommitted_in_sqlalchemy


def uncommitted(event_id: str) -> UncommittedPublish | None:
    """Returns the publish of this event if an open transaction of Django or SQLAlchemy holds it back. The
    transactions of a driver's own connection are not known here."""
    database = current().database
    publish = None if database is None else database.uncommitted(event_id)
    if publish is None and "sqlalchemy" in sys.modules:
        return uncommitted_in_sqlalchemy(event_id)
    return publish
