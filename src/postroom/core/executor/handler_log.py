"""Formats the log records of handlers like the consumer's, with their queue and event. The application's own logging
handlers take precedence."""

import io
import logging
import os
import sys
import threading
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, tzinfo
from functools import lru_cache, wraps
from pathlib import Path
from typing import Any
lazy from zoneinfo import ZoneInfo

from postroom.base.formatting import with_name
from postroom.base.system.libraries import is_library
from postroom.base.text.log_lines import LineFormatter, LogStyle
from postroom.core.history.attempt import storable
from postroom.core.runtime.attempt import current_attempt, current_events
from postroom.core.runtime.runtime import current

Running = tuple[str, Sequence[str]]
"""A queue, and the ids of its events that run together: one, or those of a batch."""


def log_to_stderr(style: LogStyle) -> HandlerLog:
    """Adds a ``HandlerLog`` to the root logger and returns it. Also makes stdout line-buffered, and patches
    ``basicConfig`` to remove the handler. Call this before the application is imported, and ``HandlerLog.imported``
    afterwards."""
    log = HandlerLog(style)
    logging.root.addHandler(log)
    if isinstance(sys.stdout, io.TextIOWrapper):
        # A printed line is written at once, and whole. With PYTHONUNBUFFERED, ``print`` would write each of its parts
        # separately, and the lines of other processes could land between them.
        sys.stdout.reconfigure(line_buffering=True, write_through=False)
    configure = logging.basicConfig

    @wraps(configure)
    def basic_config(**options: Any) -> None:
        """Removes our handler first, because ``basicConfig`` does nothing if the root logger has one."""
        log.withdraw()
        configure(**options)

    logging.basicConfig = basic_config
    return log


class HandlerLog(logging.StreamHandler[Any]):
    """Writes the records that no handler of the application writes. Installed packages are logged from WARNING on,
    unless the application has set a level.

    ``running`` returns the events that this process is consuming. If there is only one, records from threads that a
    handler has started are attributed to it. ``starting`` is the queue whose handler is starting.
    """

    def __init__(self, style: LogStyle) -> None:
        super().__init__()
        self.running: Callable[[], list[Running]] = list
        self.starting = ""
        self._writes_json = style.as_json
        self._sets_level = False
        self._own_packages = {"postroom"}
        zone = os.environ.get("TZ", "").lstrip(":")  # as the consumer has it; Django's settings change that
        self.setFormatter(
            LineFormatter(
                style, self._describe_record, lambda seconds: datetime.fromtimestamp(seconds, _timezone(zone))
            )
        )

    def imported(self) -> None:
        """Lowers the root logger's level to INFO, and logs warnings and the exceptions of threads, unless the
        application's import has configured logging."""
        _silence_successful_tasks()
        root = logging.root
        if root.handlers != [self]:
            return
        _silence_default_of_django()
        logging.captureWarnings(True)
        if threading.excepthook is threading.__excepthook__:
            threading.excepthook = _log_thread_exception
        if root.level == logging.WARNING:
            for logger in list(root.manager.loggerDict.values()):
                if isinstance(logger, logging.Logger) and _writes(logger) and logger.level == logging.NOTSET:
                    logger.setLevel(logger.getEffectiveLevel())  # not ours, which follows
            self._own_packages |= current().registry.handler_packages()
            self._sets_level = True
            root.setLevel(logging.INFO)

    def withdraw(self) -> None:
        """Removes this handler and its level, because the application configures logging itself."""
        logging.root.removeHandler(self)
        if self._sets_level:
            self._sets_level = False
            logging.root.setLevel(logging.WARNING)

    def filter(self, record: logging.LogRecord) -> Any:
        """Drops records that the application's handlers write, and those of installed packages below WARNING."""
        if _writes(logging.root, self):
            return False
        wanted = record.levelno >= logging.WARNING or not self._sets_level or not self._is_installed(record)
        logger: logging.Logger | None = logging.getLogger(record.name)
        while logger is not None and logger is not logging.root:
            if _writes(logger):
                return False
            wanted = wanted or logger.level != logging.NOTSET
            logger = logger.parent
        return wanted and super().filter(record)

    def _is_installed(self, record: logging.LogRecord) -> bool:
        return is_library(record.pathname) and record.name.partition(".")[0] not in self._own_packages

    def _describe_record(self, record: logging.LogRecord) -> tuple[str, dict[str, Any]]:
        try:
            text = record.getMessage().rstrip("\n")
        except Exception as error:  # noqa: BLE001 - an argument's __str__ may raise anything
            text = f"{record.msg} (its arguments {record.args!r} do not fit: {error})"
        text = storable(text)
        is_from_postroom = record.name.partition(".")[0] == "postroom"  # these lines name their event themselves
        queue, ids = self._find_running_events(of_handler=not is_from_postroom)
        fields: dict[str, Any] = {"queue": queue} if queue else {}
        if ids:
            fields["event"] = ids[0]
        if len(ids) > 1:
            fields["events"] = len(ids)
        name = current_attempt().event_name if current_events() else ""
        if name:
            fields["event_name"] = name
            ids = [with_name(ids[0], name)]
        if not self._writes_json and not is_from_postroom:  # JSON has fields for that
            others = f"and {len(ids) - 1} more:" if len(ids) > 1 else ""
            text = " ".join(filter(None, (queue, *ids[:1], others, text)))
        return text, {**fields, "logger": record.name}

    def _find_running_events(self, of_handler: bool) -> Running:
        events = current_events()
        if events:
            return events[0].queue, [event.id for event in events]
        running = self.running() if of_handler else []
        return running[0] if len(running) == 1 else (self.starting, ())


def _writes(logger: logging.Logger, ours: logging.Handler | None = None) -> bool:
    """Returns whether the application has given this logger a handler. A handler for errors alone, such as Django's
    emails to ADMINS, does not count."""
    return any(
        handler is not ours and not isinstance(handler, logging.NullHandler) and handler.level < logging.ERROR
        for handler in logger.handlers
    )


def _silence_default_of_django() -> None:
    """Removes Django's default console handler, which writes bare messages, and only with ``DEBUG``."""
    logger = logging.getLogger("django")
    for handler in list(filter(_is_default_of_django, logger.handlers)):
        logger.removeHandler(handler)


def _is_default_of_django(handler: logging.Handler) -> bool:
    only_debug = any(type(log_filter).__name__ == "RequireDebugTrue" for log_filter in handler.filters)
    return only_debug and type(handler) is logging.StreamHandler and handler.formatter is None


def _silence_successful_tasks() -> None:
    """Drops the two lines that Django logs for each task, unless the application asks for them: with a level for
    their logger, with a handler for it or for ``django``, or with the level DEBUG."""
    django_handlers = logging.getLogger("django").handlers
    if any(handler.level <= logging.INFO and not _is_default_of_django(handler) for handler in django_handlers):
        return
    for logger in map(logging.getLogger, ("django.tasks", "django_tasks")):
        inherits_default = logger.level == logging.NOTSET and logger.getEffectiveLevel() in (
            logging.INFO,
            logging.WARNING,
        )
        if inherits_default and not _writes(logger):
            logger.setLevel(logging.WARNING)


def _log_thread_exception(ended: threading.ExceptHookArgs) -> None:
    if ended.exc_type is SystemExit:
        return
    name = "a thread" if ended.thread is None else f"thread {ended.thread.name}"
    error = ended.exc_value or ended.exc_type()
    logging.getLogger("threading").error("%s has ended with an exception", name, exc_info=error)


@lru_cache(maxsize=1)
def _timezone(name: str) -> tzinfo | None:
    """Returns the time zone that TZ names, or the system's if ``name`` is empty. None if Python cannot load it."""
    try:
        if name:
            return ZoneInfo(name)
        with Path("/etc/localtime").open("rb") as file:
            return ZoneInfo.from_file(file)
    except FileNotFoundError:
        return UTC
    except KeyError, OSError, ValueError:  # a name that only the system understands
        return None
