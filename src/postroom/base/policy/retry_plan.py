"""When a failed event is retried, and which of its attempts is the last."""

from collections.abc import Mapping
from typing import Final

from msgspec import Struct

from postroom.base.wire import headers as h
from postroom.base.wire.message import Header

from .retry import Backoff
from .retry_rule import RetryRule

UNLIMITED_ATTEMPTS: Final = 2**31 - 1
"""The ``max_attempts`` of a plan that only ``retry_for`` ends."""


class RetryPlan(Struct, frozen=True):
    """The options of ``Queue`` that plan the retries. The first of the two limits that is reached ends them."""

    max_attempts: int
    backoff: Backoff
    retry_for: float | None = None

    def with_rule(self, rule: RetryRule) -> RetryPlan:
        """Returns the plan with the options that the rule replaces. ``drop`` is left to the caller."""
        full_rule = rule.with_defaults(RetryRule(self.max_attempts, self.backoff, retry_for=self.retry_for))
        assert full_rule.backoff is not None
        return RetryPlan(full_rule.max_attempts or UNLIMITED_ATTEMPTS, full_rule.backoff, full_rule.retry_for)

    def exhausted_limit(self, headers: Mapping[str, Header]) -> str:
        """Returns the option that allows no retry after the attempt that starts with these headers, or "".

        It reads no clock, so the handler and the consumer get the same answer, however long the attempt takes."""
        if h.number(headers, h.ATTEMPTS) + 1 >= self.max_attempts:
            return "max_attempts"
        first_failed = h.moment(headers, h.FIRST_FAILED)
        due = h.moment(headers, h.RETRY_DUE)
        if self.retry_for is None or first_failed is None or due is None:
            return ""
        return "retry_for" if due >= first_failed + self.retry_for else ""

    def is_last_attempt(self, headers: Mapping[str, Header]) -> bool:
        """Returns whether the attempt that starts with these headers is not retried if it fails."""
        return bool(self.exhausted_limit(headers))
