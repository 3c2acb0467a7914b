"""Converts a handler's exception into the outcome that is sent to the consumer."""

import os
import traceback
from collections.abc import Mapping
from typing import Final

from postroom.base import exception_text
from postroom.base.databases import sqlite_locks
from postroom.base.exception_groups import sole_cause
from postroom.base.policy.retry_rule import RetryRule, deciding_error, rule_for
from postroom.base.policy.verdict import FailureKind
from postroom.base.signals import (
    Bury,
    Drop,
    EventCancelled,
    NeedsNewerCode,
    Outage,
    Paused,
    Republished,
    Retry,
    TooLate,
    UnconfirmedRetry,
)
from postroom.base.wire.error_info import ErrorInfo
from postroom.core.runtime.extension import ContextGone

from .main_thread import needs_main_thread
from .memory_release import linked_errors
from .protocol import Failed


class Undecodable(Exception):
    """The body is not a valid payload. ``kind`` is NEWER if only newer code can read it, or else UNDECODABLE."""

    def __init__(self, reason: str, kind: FailureKind) -> None:
        super().__init__(reason)
        self.kind = kind


class Expired(Exception):
    """The event's deadline passed before it started. For a request, its caller has stopped waiting."""


class Uncosted(Exception):
    """The event came without its ``cost``, so no rate has counted it, and it must not run yet."""

    def __init__(self, cost: float) -> None:
        super().__init__("it has to wait for its cost_rate")
        self.cost = cost


class Recalled(Exception):
    """The consumer has asked for the event back just before it started."""


_KINDS: Final = {
    Expired: FailureKind.EXPIRED,
    TooLate: FailureKind.EXPIRED,
    Retry: FailureKind.RETRY,
    Bury: FailureKind.BURY,
    EventCancelled: FailureKind.CANCELLED,
    NeedsNewerCode: FailureKind.NEWER,
    Republished: FailureKind.REPUBLISHED,
    Drop: FailureKind.DROP,
}


def failure(
    queue: str,
    place: int,
    error: BaseException,
    seconds: float,
    rules: Mapping[type[Exception], RetryRule],
    checkpointed: bool,
) -> Failed:
    """Returns the outcome of an attempt that raised ``error`` after ``seconds``, with the overrides of the matching
    retry rule. ``checkpointed`` means that the attempt has stored progress. Never raises, although reading an
    exception runs the application's code."""
    try:
        cause = deciding_error(error, rules)
        kind = _kind_of(cause)
        info = exception_text.info(cause) if kind is FailureKind.FAILED else _reason_of(cause)
        if _has_quit_debugger(cause) and not os.isatty(0):
            info = ErrorInfo("bdb.BdbQuit", "the debugger has no terminal: run postroom worker --reload in one")
        rule = rule_for(cause, rules)
        after = 0.0
        if isinstance(cause, Retry):
            # A new signal validates the times again, because the application may have changed the attributes.
            validated = Retry(after=cause.after, retry_for=cause.retry_for)
            rule = RetryRule(cause.max_attempts, retry_for=validated.retry_for)
            after = validated.after
        elif rule.drop and kind is FailureKind.FAILED:
            kind = FailureKind.DROP
        trace = exception_text.handler_traceback(error) if _needs_traceback(cause, kind, rule) else ""
        failed = Failed(
            kind,
            info,
            trace,
            after,
            seconds,
            rule.max_attempts,
            rule.backoff,
            checkpointed=checkpointed,
            retry_for=rule.retry_for,
            queue=queue,
            places=[place],
        )
        if kind is FailureKind.FAILED:
            failed.needs_main_thread = needs_main_thread(error)
            failed.is_lock_conflict = any(map(sqlite_locks.is_locked, linked_errors(error)))
        if isinstance(cause, Retry) and cause.hold and after > 0:
            failed.hold = "queue" if cause.hold == "queue" else True
        if isinstance(cause, Outage):
            failed.outage_seconds = float(cause.lasted)
        failed.is_refused = isinstance(cause, ContextGone)
        failed.is_unconfirmed = isinstance(cause, UnconfirmedRetry)
        failed.is_paused = isinstance(cause, Paused)
        return failed
    except BaseException as broken:  # noqa: BLE001 - Reading the exception may raise anything.
        info = ErrorInfo(type(error).__name__, f"(it cannot be shown: reading it raised {type(broken).__name__})")
        return Failed(FailureKind.FAILED, info, "", 0.0, seconds, queue=queue, places=[place])


def _has_quit_debugger(error: BaseException) -> bool:
    """Returns whether pdb has raised the error. It exits after ``breakpoint()``, and otherwise raises BdbQuit."""
    if isinstance(error, SystemExit):
        frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
        return bool(frames) and frames[-1].f_globals.get("__name__") == "pdb"
    return type(error).__name__ == "BdbQuit"


def _kind_of(error: BaseException) -> FailureKind:
    if isinstance(error, Undecodable):
        return error.kind
    for signal, kind in _KINDS.items():
        if isinstance(error, signal):
            return kind
    return FailureKind.FAILED


def _needs_traceback(error: BaseException, kind: FailureKind, rule: RetryRule) -> bool:
    if kind is FailureKind.RETRY:
        return rule.max_attempts is not None or rule.retry_for is not None
    if kind is FailureKind.REPUBLISHED:
        return error.__cause__ is not None
    return kind in (FailureKind.FAILED, FailureKind.BURY, FailureKind.CANCELLED)


def asks_for_hold(error: BaseException, rules: Mapping[type[Exception], RetryRule]) -> bool:
    cause = deciding_error(error, rules)
    return isinstance(cause, Retry) and bool(cause.hold)


def _reason_of(signal: BaseException) -> ErrorInfo:
    """Returns the reason of a signal. If that is the exception which has led to the signal, as for a failed task of
    Celery, it has that exception's type."""
    reason = exception_text.text(signal)
    cause = signal.__context__ if signal.__cause__ is None else signal.__cause__
    if cause is not None:
        for name in (exception_text.name_of(sole_cause(cause)), type(cause).__name__):
            if reason == name or reason.startswith(f"{name}: "):
                return ErrorInfo(name, reason[len(name) + 2 :])
    return ErrorInfo("", reason)
