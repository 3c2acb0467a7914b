"""Closes a connection to a database without failing the event that has used it."""

import logging
from collections.abc import Callable
from typing import Any

from django.db import Error

from postroom.base.system.suites import in_test_environment

log = logging.getLogger("postroom")


def close_or_warn(alias: str, close: Callable[[], None]) -> None:
    try:
        close()
    except Error as error:
        # The connection is gone in any case. The event must not run again because of this.
        log.warning(
            "the connection to database %r could not be closed cleanly, which affects no job: %s", alias, error
        )


def close_if_obsolete(database: Any) -> None:
    """Closes the connection if it is broken or too old."""
    try:
        close_or_warn(database.alias, database.close_if_unusable_or_obsolete)
    except RuntimeError:
        # pytest-django denies a test without database access the connection that an earlier test has opened.
        if not in_test_environment():
            raise
