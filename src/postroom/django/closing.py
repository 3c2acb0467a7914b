"""Closes a connection to a database without failing the event that has used it."""

import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from django.db import Error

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
    with suppress(RuntimeError):  # pytest-django denies this test the connection that an earlier one has opened.
        close_or_warn(database.alias, database.close_if_unusable_or_obsolete)
