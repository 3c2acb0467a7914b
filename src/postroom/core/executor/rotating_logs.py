"""Lets the executors share the file of a ``RotatingFileHandler`` or ``TimedRotatingFileHandler``.

Each process has its own copy of such a handler. Unpatched, it would go on writing to a file that another process has
rotated, and rotate that process's new file too. So a process holds a shared lock on the file while it writes, and an
exclusive one while it rotates.
"""

import fcntl
import logging
import os
import time
from typing import Any, Final

CHECK_INTERVAL: Final = 0.01
"""Seconds after a check of its file in which a handler writes without the lock, if its rotation only renames the
file. A line that misses a rotation is then in the backup."""
MAX_OPENS: Final = 10
"""How often one record opens the file again. Some file systems never report the same inode twice."""


def patch(handlers: Any) -> None:
    """Replaces ``emit`` of the rotating handlers in the module ``logging.handlers``."""
    emit_alone = handlers.BaseRotatingHandler.emit
    renaming_classes = (handlers.RotatingFileHandler, handlers.TimedRotatingFileHandler)

    def emit(handler: Any, record: logging.LogRecord) -> None:
        if "a" not in handler.mode:  # It never rotates by itself, and opening its file again would empty it.
            emit_alone(handler, record)
            return
        try:
            if time.monotonic() < handler._postroom_next_check and not handler.shouldRollover(record):
                logging.FileHandler.emit(handler, record)
                return
            _emit_locked(handler, record)
            if handler.rotator is None and type(handler) in renaming_classes:
                handler._postroom_next_check = time.monotonic() + CHECK_INTERVAL
        except Exception:  # noqa: BLE001 - Logging reports its own errors, and raises none.
            handler.handleError(record)

    handlers.BaseRotatingHandler.emit = emit
    handlers.BaseRotatingHandler._postroom_next_check = 0.0


def _emit_locked(handler: Any, record: logging.LogRecord) -> None:
    try:
        _lock_current_file(handler, fcntl.LOCK_SH)
        if handler.shouldRollover(record):
            _rotate(handler, record)
            _lock_current_file(handler, fcntl.LOCK_SH)
        logging.FileHandler.emit(handler, record)
    finally:
        if handler.stream is not None:
            _flock(handler.stream, fcntl.LOCK_UN)


def _rotate(handler: Any, record: logging.LogRecord) -> None:
    _lock_current_file(handler, fcntl.LOCK_EX)
    if not handler.shouldRollover(record):  # Another process was quicker.
        return
    locked = os.dup(handler.stream.fileno())  # It keeps the lock when the handler closes its stream.
    try:
        handler.doRollover()
    finally:
        _flock(locked, fcntl.LOCK_UN)
        os.close(locked)


def _lock_current_file(handler: Any, lock: int) -> None:
    """Locks the file that has the handler's name now, and opens it first if the handler has another."""
    for _ in range(MAX_OPENS):
        if handler.stream is not None:
            _flock(handler.stream, lock)
            if _has_current_file(handler):
                return
            _flock(handler.stream, fcntl.LOCK_UN)
            stale, handler.stream = handler.stream, None
            stale.close()
        handler.stream = handler._open()
        handler._postroom_file = os.fstat(handler.stream.fileno())
        if hasattr(handler, "rolloverAt"):
            # With its earlier time, the handler would overwrite the backup that another process has made. The added
            # second is for the file's clock, which lags slightly.
            handler.rolloverAt = handler.computeRollover(int(handler._postroom_file.st_mtime) + 1)


def _has_current_file(handler: Any) -> bool:
    try:
        return os.path.samestat(handler._postroom_file, os.stat(handler.baseFilename))  # noqa: PTH116 - it is quicker
    except AttributeError, FileNotFoundError:  # This is its first record, or the file has just been renamed.
        return False


def _flock(file: Any, operation: int) -> None:
    try:
        fcntl.flock(file, operation)
    except OSError:  # On a file system without locks, the line must still be written.
        return
