"""Lets Postroom's records reach the application's log handlers."""

import logging
import sys
from collections.abc import Iterator, Mapping
from traceback import walk_stack
from typing import Final

_UNUSED_LOGGER: Final = logging.getLogger("postroom.unused")
"""No application names this logger, so it is disabled only if all existing loggers were."""


def restore_own_loggers() -> None:
    """Enables Postroom's loggers again after ``dictConfig`` or ``fileConfig`` has disabled all existing loggers. Both
    do that by default, and ours exist before the application is imported. One that was disabled by name stays so."""
    if not _UNUSED_LOGGER.disabled:
        return
    for name, logger in list(logging.root.manager.loggerDict.items()):
        if isinstance(logger, logging.Logger) and name.partition(".")[0] == "postroom":
            logger.disabled = False


def record_being_logged() -> logging.LogRecord | None:
    """Returns the record if the caller is a logging handler, such as Django's for ``ADMINS``."""
    for frame, _ in walk_stack(sys._getframe()):
        if frame.f_code.co_name == "handle" and isinstance(frame.f_locals.get("self"), logging.Handler):
            record: logging.LogRecord | None = frame.f_locals.get("record")
            return record
    return None


def log_to_application(name: str, level: int, text: str, traceback: str, fields: Mapping[str, object]) -> None:
    """Gives a failure that the consumer has already printed to the handlers of the logger ``name`` and of its
    parents, except those that would repeat it on the terminal or in Sentry. It bypasses ``Logger.handle``, which
    Sentry's SDK patches."""
    restore_own_loggers()  # A startup hook or a job may have configured logging after the import.
    logger = logging.getLogger(name)
    handlers = [each for each in _effective_handlers(logger) if level >= each.level and not _would_duplicate(each)]
    if not handlers or not logger.isEnabledFor(level):
        return
    # The exception was raised elsewhere. Formatters append ``stack_info``, and Django's mail to ADMINS keeps it.
    record = logger.makeRecord(name, level, __file__, 0, "%s", (text,), None, extra=fields, sinfo=traceback or None)
    if logger.filter(record):
        for handler in handlers:
            handler.handle(record)


def _effective_handlers(logger: logging.Logger | None) -> Iterator[logging.Handler]:
    """Yields the handlers of the logger, and of the parents to which it propagates."""
    while logger is not None:
        yield from logger.handlers
        logger = logger.parent if logger.propagate else None


def _would_duplicate(handler: logging.Handler) -> bool:
    """Returns whether the handler writes to the terminal or to Sentry, which have the failure already."""
    if type(handler).__module__.startswith("sentry_sdk."):
        return True
    terminal_streams = (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__)
    return isinstance(handler, logging.StreamHandler) and any(handler.stream is stream for stream in terminal_streams)
