"""Masks log records when they are created, so that every filter and handler gets them masked."""

import logging
from collections.abc import Callable
from contextlib import suppress
from traceback import format_exception
from typing import Any

from .masker import Masker


def mask_log_records(find_masker: Callable[[], Masker | None]) -> None:
    """Wraps the factory of log records. ``find_masker`` returns None where there is nothing to mask."""
    create_record = logging.getLogRecordFactory()

    def create_masked_record(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = create_record(*args, **kwargs)
        if (masker := find_masker()) is not None:
            _mask_message(record, masker)
            with suppress(Exception):  # An exception that cannot be formatted here cannot be by a handler either.
                _mask_exception(record, masker)
        return record

    logging.setLogRecordFactory(create_masked_record)


def _mask_message(record: logging.LogRecord, masker: Masker) -> None:
    """Masks the message and its arguments. A record without a secret is left as it is."""
    with suppress(Exception):  # If the arguments do not fit, a handler prints them.
        message = record.getMessage()
        masked = masker.text(message)
        if masked == message:
            return
        if not isinstance(record.msg, dict):  # The formatter of structlog needs its dict.
            record.msg = masked
            record.args = ()
            return
    record.msg = masker.data(record.msg)
    record.args = masker.data(record.args)


def _mask_exception(record: logging.LogRecord, masker: Masker) -> None:
    error = record.exc_info[1] if record.exc_info else None
    if error is None:
        return
    substitute = masker.exception(error)
    if substitute is not error:
        record.exc_info = (type(substitute), substitute, substitute.__traceback__)
        record.exc_text = masker.text("".join(format_exception(error))).removesuffix("\n")
