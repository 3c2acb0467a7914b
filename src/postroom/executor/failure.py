"""The outcome of an attempt that raised an exception."""

from collections.abc import Mapping
from typing import Final

from postroom.queues import exception_text
from postroom.queues.retry_rule import RetryRule, rule_for
from postroom.queues.signals import Bury, Drop, EventCancelled, NeedsNewerCode, Retry

from .main_thread import needs_main_thread
from .protocol import Failed


class Undecodable(Exception):
    """The body is no payload of this queue. ``kind``: ``newer`` if only newer code can read it, or ``rubbish``."""

    def __init__(self, reason: str, kind: str) -> None:
        super().__init__(reason)
        self.kind = kind


class Expired(Exception):
    """The event is no longer worth doing. Of a request: nobody waits for its reply."""


_KINDS: Final = {
    Expired: "expired",
    Retry: "retry",
    Bury: "bury",
    EventCancelled: "cancelled",
    NeedsNewerCode: "newer",
    Drop: "drop",
}


def failure(
    queue: str,
    place: int,
    error: BaseException,
    seconds: float,
    rules: Mapping[type[Exception], RetryRule],
    checkpointed: bool,
) -> Failed:
    """The outcome of an attempt that raised ``error`` after ``seconds``. Reading an exception runs the application's
    code, which may raise as well. Even then there is an outcome."""
    try:
        signals = (kind for signal, kind in _KINDS.items() if isinstance(error, signal))
        kind = error.kind if isinstance(error, Undecodable) else next(signals, "failed")
        text = exception_text.sentence(error) if kind == "failed" else exception_text.text(error)
        rule, after = rule_for(error, rules), 0.0
        if isinstance(error, Retry):
            rule = RetryRule(error.max_attempts)
            after = Retry(after=error.after).after  # checked again: it may have been changed
        elif rule.drop and kind == "failed":
            kind = "drop"
        traced = kind in ("failed", "bury", "cancelled") or (kind == "retry" and rule.max_attempts is not None)
        trace = exception_text.of_worker(error) if traced else ""
        rules_of_its_own = rule.max_attempts, rule.backoff
        failed = Failed(
            kind, text, trace, after, seconds, *rules_of_its_own, checkpointed, queue=queue, places=[place]
        )
        failed.needs_main_thread = kind == "failed" and needs_main_thread(error)
        return failed
    except BaseException as broken:  # noqa: BLE001 - see above
        text = f"{type(error).__name__}: (it cannot be shown: reading it raised {type(broken).__name__})"
        return Failed("failed", text, "", 0.0, seconds, queue=queue, places=[place])
