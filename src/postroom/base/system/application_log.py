"""Passes a failure that the consumer has already printed to the application's log handlers."""

import logging
import sys
from collections.abc import Iterator, Mapping


def log_to_application(name: str, level: int, text: str, traceback: str, fields: Mapping[str, object]) -> None:
    """Gives a record to the handlers of the logger ``name`` and of its parents, except those that would repeat it on
    the terminal or in Sentry. It bypasses ``Logger.handle``, which Sentry's SDK patches."""
    logger = logging.getLogger(name)
    if logger.disabled or not logger.isEnabledFor(level):
        return
    # The exception was raised elsewhere. Formatters append ``stack_info``, and Django's mail to ADMINS keeps it.
    record = logger.makeRecord(name, level, __file__, 0, "%s", (text,), None, extra=fields, sinfo=traceback or None)
    if logger.filter(record):
        for handler in _effective_handlers(logger):
            if level >= handler.level and not _would_duplicate(handler):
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
