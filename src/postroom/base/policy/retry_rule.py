"""How often and how fast an event is retried after a certain exception."""

from collections.abc import Mapping
from typing import TYPE_CHECKING

from msgspec import Struct, structs

from postroom.base.system.durations import Duration, in_seconds


class RetryRule(Struct, frozen=True):
    """Overrides a queue's retries for one exception: ``retry_rules={TheError: RetryRule(max_attempts=1)}``.

    Args:
        max_attempts: Replaces that of the ``Queue``. With 1, the job is not retried.
        backoff: Replaces that of the ``Queue``.
        drop: The job is discarded and logged, as after ``Drop``. It cannot be combined with the other two.
    """

    max_attempts: int | None = None
    backoff: float | None = None
    drop: bool = False

    if TYPE_CHECKING:  # The argument may be a timedelta, but the attribute is always seconds.

        def __init__(
            self, max_attempts: int | None = None, backoff: Duration | None = None, drop: bool = False
        ) -> None: ...

    def __post_init__(self) -> None:
        structs.force_setattr(self, "backoff", in_seconds(self.backoff))


def rule_for(error: BaseException, rules: Mapping[type[Exception], RetryRule]) -> RetryRule:
    """Returns the rule for the exception's class or its nearest base class, or else an empty rule."""
    for error_class in type(error).__mro__:
        if error_class in rules:
            return rules[error_class]
    return _EMPTY_RULE


_EMPTY_RULE = RetryRule()
