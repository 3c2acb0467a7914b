"""How often and how fast an event is retried after a certain exception."""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from msgspec import Struct, structs

from postroom.base.exception_groups import members_of, sole_cause
from postroom.base.system.durations import Duration, in_seconds

from .retry import Backoff


class RetryRule(Struct, frozen=True):
    """Overrides a job's retries for one exception: ``retry_rules={TheError: RetryRule(max_attempts=1)}``.

    Args:
        max_attempts: Replaces the job's ``max_attempts``. With 1, the job is not retried.
        backoff: Replaces the job's ``backoff``.
        drop: The job is discarded and logged, as after ``Drop``. It cannot be combined with the other options.
        retry_for: Replaces the job's ``retry_for``. Without ``max_attempts`` in the same rule, the number of attempts
            is not limited.
    """

    max_attempts: int | None = None
    backoff: Backoff | None = None
    drop: bool = False
    retry_for: float | None = None

    if TYPE_CHECKING:  # The arguments may be any durations, but the attributes are always seconds.

        def __init__(
            self,
            max_attempts: int | None = None,
            backoff: Duration | Sequence[Duration] | None = None,
            drop: bool = False,
            retry_for: Duration | None = None,
        ) -> None: ...

    def __post_init__(self) -> None:
        if isinstance(self.backoff, list | tuple):
            structs.force_setattr(self, "backoff", tuple(map(_seconds_if_valid, self.backoff)))
        elif self.backoff is not None:
            structs.force_setattr(self, "backoff", _seconds_if_valid(self.backoff))
        if self.retry_for is not None:
            structs.force_setattr(self, "retry_for", _seconds_if_valid(self.retry_for))

    def with_defaults(self, defaults: RetryRule) -> RetryRule:
        """Returns the rule with the options of ``defaults`` that it lacks. If it has ``retry_for``, it does not take
        their ``max_attempts``."""
        max_attempts = self.max_attempts
        if max_attempts is None and self.retry_for is None:
            max_attempts = defaults.max_attempts
        backoff = defaults.backoff if self.backoff is None else self.backoff
        return RetryRule(max_attempts, backoff, drop=self.drop, retry_for=self.retry_for or defaults.retry_for)


def deciding_error(error: BaseException, rules: Mapping[type[Exception], RetryRule]) -> BaseException:
    """Returns the exception that decides what happens to an event whose handler has raised ``error``. For a group it
    is the ``sole_cause``, unless there is a rule for ``ExceptionGroup``. A rule for ``Exception`` does not keep a
    group closed, because the more specific class wins."""
    return error if _has_group_rule(error, rules) else sole_cause(error)


def rule_for(error: BaseException, rules: Mapping[type[Exception], RetryRule]) -> RetryRule:
    """Returns the rule for the exception's class or its nearest base class, or else an empty rule. A group without a
    rule of its own gets that of its members, if they all have the same."""
    if not _has_group_rule(error, rules):
        first, *others = (_nearest_rule(member, rules) for member in members_of(error))
        if all(rule == first for rule in others):
            return first
    return _nearest_rule(error, rules)


def _has_group_rule(error: BaseException, rules: Mapping[type[Exception], RetryRule]) -> bool:
    return type(error) is ExceptionGroup and ExceptionGroup in rules


def _nearest_rule(error: BaseException, rules: Mapping[type[Exception], RetryRule]) -> RetryRule:
    for error_class in type(error).__mro__:
        if error_class in rules:
            return rules[error_class]
    return EMPTY_RULE


def _seconds_if_valid(value: object) -> object:
    """Leaves an invalid value as it is, for the declaration to refuse it with the job's name."""
    seconds = in_seconds(value)
    return value if seconds is None else seconds


EMPTY_RULE = RetryRule()
