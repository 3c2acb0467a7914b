"""What is declared about a flow, and about one of its steps."""

import re
from collections.abc import Callable, Mapping
from typing import Any, Final

from msgspec import Struct

from postroom.base.policy.retry import Backoff
from postroom.base.policy.retry_rule import EMPTY_RULE, RetryRule
from postroom.errors import DeclarationError
from postroom.extend import Queue
from postroom.extensions.calls.arguments import FlowArguments
from postroom.extensions.calls.definition import JobDefinition

MAX_NAME_LENGTH: Final = 200

# The other characters have a meaning in the names of checkpoints, and in the header that names a step.
_NAME: Final = re.compile(r"[\w<][^\s#@]*")


class Definition(Struct, frozen=True):
    """A declared flow. ``steps`` is the queue of its parallel steps. The fields up to ``timeout`` are options of
    ``@flow``."""

    job: JobDefinition
    steps: Queue[Any]
    rules: Mapping[type[Exception], RetryRule]
    using: str | None
    keep_results: float
    timeout: float | None
    is_async: bool
    arguments: FlowArguments

    @property
    def queue(self) -> Queue[Any]:
        return self.job.route.queue

    @property
    def function(self) -> Callable[..., Any]:
        return self.job.function


class StepOptions(Struct, frozen=True):
    """The arguments of ``Run.options``. Raises DeclarationError."""

    name: str | None = None
    max_attempts: int | None = None
    timeout: float | None = None
    backoff: Backoff | None = None
    retry_for: float | None = None

    @property
    def retries(self) -> RetryRule:
        return RetryRule(self.max_attempts, self.backoff, retry_for=self.retry_for)

    @property
    def sets_retries_or_timeout(self) -> bool:
        return self.retries != EMPTY_RULE or self.timeout is not None

    def __post_init__(self) -> None:
        if self.name is not None and not _is_name(self.name):
            raise DeclarationError(
                f"a step's name has up to {MAX_NAME_LENGTH} characters, begins with a letter or a digit, and has no "
                f"space, # or @, unlike {self.name!r:.220}"
            )
        if self.max_attempts is not None and not (isinstance(self.max_attempts, int) and self.max_attempts >= 1):
            raise DeclarationError(f"a step's max_attempts is a whole number from 1, not {self.max_attempts!r}")


def _is_name(name: object) -> bool:
    return (
        isinstance(name, str) and len(name) <= MAX_NAME_LENGTH and name.isprintable() and bool(_NAME.fullmatch(name))
    )
