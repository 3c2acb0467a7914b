"""Closes a connection to a database without failing the event that has used it."""

import logging
from collections.abc import Callable

from django.db import Error

log = logging.getLogger("postroom")


def close_or_warn(alias: str, close: Callable[[], None]) -> None:
    try:
        close()
    except Error as error:
        # The connection is gone in any case. The event must not run again because of this.
        log.warning("closing the connection to database %r: %s", alias, error)
