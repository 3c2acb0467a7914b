"""The options that ``@task`` passes on to its backend, in Django 6.1 and in the package ``django-tasks``.

Django's own backends refuse them. A task that a schedule in the database starts has the backend's ``timeout``.
"""

from collections.abc import Iterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field, fields
from datetime import timedelta
from typing import Any, Final, Self

from postroom import RetryRule
from postroom.django.toolkit import did_you_mean

from .api import InvalidTask, Task

QUEUE_OPTIONS: Final = (
    "backoff",
    "keep_details",
    "limit",
    "max_attempts",
    "max_bytes",
    "max_crashes",
    "rate",
    "search_by",
)
WORKER_OPTIONS: Final = (
    "concurrency",
    "dedicated",
    "max_concurrency",
    "processes",
    "recycle_events",
    "recycle_memory",
    "timeout",
)
OPTIONS: Final = ("keep_results", "retry_rules", *QUEUE_OPTIONS, *WORKER_OPTIONS)
"""The options of a backend, which apply to all of its queues."""
TASK_OPTIONS: Final = ("backoff", "max_attempts", "retry_rules", "timeout")

Rules = Mapping[type[Exception], RetryRule]


@dataclass(frozen=True, kw_only=True)
class PostroomTask(Task):  # type: ignore[type-arg]  # Django's class is generic only in its stubs
    """A task with options that override those of its backend. Raises InvalidTask for invalid options."""

    max_attempts: int | None = None
    backoff: float | timedelta | None = None
    timeout: float | timedelta | None = None
    retry_rules: Rules = field(default_factory=dict, hash=False)

    def __new__(cls, **given: Any) -> Self:
        for name in given.keys() - {each.name for each in fields(cls)}:
            hint = did_you_mean(name, TASK_OPTIONS)
            if name in OPTIONS:
                hint = ": it applies to whole queues, so give it in the backend's OPTIONS in the setting TASKS"
            raise InvalidTask(f"@task has no option {name!r}{hint}")
        return object.__new__(cls)

    def __post_init__(self) -> None:
        super().__post_init__()
        what = f"task {self.module_path}"
        timeout = self.timeout.total_seconds() if isinstance(self.timeout, timedelta) else self.timeout
        if timeout is not None and not (isinstance(timeout, int | float) and timeout > 0):
            raise InvalidTask(f"{what}: timeout is {self.timeout!r}; give more than 0 seconds")
        if not isinstance(self.retry_rules, Mapping) or not all(map(_is_rule, self.retry_rules.items())):
            raise InvalidTask(
                f"{what}: retry_rules is {self.retry_rules!r}; write {{ValueError: RetryRule(max_attempts=1)}}"
            )
        for each in (RetryRule(self.max_attempts, self.backoff), *self.retry_rules.values()):
            if each.max_attempts is not None and not (isinstance(each.max_attempts, int) and each.max_attempts >= 1):
                raise InvalidTask(f"{what}: max_attempts is {each.max_attempts!r}; give a whole number from 1")
            if each.backoff is not None and not (
                isinstance(each.backoff, int | float) and 0 <= each.backoff <= 86_400
            ):
                raise InvalidTask(f"{what}: backoff is {each.backoff!r}; give 0 to 86400 seconds")


def _is_rule(item: tuple[object, object]) -> bool:
    """Returns whether an item of ``retry_rules`` pairs an exception class with a RetryRule."""
    kind, rule = item
    return isinstance(kind, type) and issubclass(kind, Exception) and isinstance(rule, RetryRule)


running_task: Final[ContextVar[object]] = ContextVar("postroom_task", default=None)
"""The task of the current event. Each event has a context of its own."""


class TaskRetryRules(Mapping[Any, RetryRule]):
    """The ``retry_rules`` of a task queue: the backend's rules, overridden by the options of the task that is running
    when they are read."""

    def __init__(self, backend_rules: Rules) -> None:
        self._backend_rules = backend_rules

    def __getitem__(self, kind: Any) -> RetryRule:
        return self._rules()[kind]

    def __iter__(self) -> Iterator[Any]:
        return iter(self._rules())

    def __len__(self) -> int:
        return len(self._rules())

    def _rules(self) -> Mapping[Any, RetryRule]:
        if not isinstance(task := running_task.get(), PostroomTask):
            return self._backend_rules
        rules: dict[Any, RetryRule] = {BaseException: RetryRule(), **self._backend_rules, **task.retry_rules}
        return {kind: _with_defaults(rule, task) for kind, rule in rules.items()}


def _with_defaults(rule: RetryRule, task: PostroomTask) -> RetryRule:
    """Returns the rule, with the task's ``max_attempts`` and ``backoff`` where it sets none."""
    backoff = task.backoff if rule.backoff is None else rule.backoff
    return RetryRule(rule.max_attempts or task.max_attempts, backoff, rule.drop)
