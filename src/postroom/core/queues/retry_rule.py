"""How often and how fast an event is retried after a certain exception."""

from collections.abc import Mapping

from msgspec import Struct

from postroom.errors import DeclarationError

from .declaring import expect


class RetryRule(Struct, frozen=True):
    """Overrides a queue's retries for one exception: ``assign_queue(…, retry_rules={TheError: RetryRule(…)})``.
    ``max_attempts`` and ``backoff`` default to those of the ``Queue``. With ``max_attempts=1`` the event is never
    retried. With ``drop=True`` it is acknowledged and logged, as after ``Drop``."""

    max_attempts: int | None = None
    backoff: float | None = None
    drop: bool = False


def check_rules(queue: str, rules: Mapping[type[Exception], RetryRule]) -> None:
    """Raises DeclarationError if a worker's ``retry_rules`` are invalid."""
    if not isinstance(rules, Mapping):
        raise DeclarationError(
            f"queue {queue!r}: retry_rules is {rules!r}; write {{ValueError: RetryRule(max_attempts=1)}}"
        )
    for kind, rule in rules.items():
        if not (isinstance(kind, type) and issubclass(kind, Exception)) or not isinstance(rule, RetryRule):
            raise DeclarationError(
                f"queue {queue!r}: retry_rules has {kind!r}: {rule!r}; "
                "write {ValueError: RetryRule(max_attempts=1)}"
            )
        if rule.drop and (rule.max_attempts, rule.backoff) != (None, None):
            raise DeclarationError(
                f"queue {queue!r}: an event is dropped after {kind.__name__}, so leave out max_attempts and backoff"
            )
        expect(queue, f"max_attempts after {kind.__name__}", rule.max_attempts, int | None, "a whole number", least=1)
        expect(queue, f"backoff after {kind.__name__}", rule.backoff, int | float | None, "seconds, such as 5")
        if rule.backoff is not None and not 0 <= rule.backoff <= 86_400:
            raise DeclarationError(
                f"queue {queue!r}: backoff after {kind.__name__} is {rule.backoff}; give 0 to 86400 seconds"
            )


def rule_for(error: BaseException, rules: Mapping[type[Exception], RetryRule]) -> RetryRule:
    """Returns the rule for the exception's class or its nearest base class, or else an empty rule."""
    return next((rules[kind] for kind in type(error).__mro__ if kind in rules), _NONE)


_NONE = RetryRule()
