"""The options that ``@task`` passes on to its backend, in Django 6.1 and in the package ``django-tasks``.

Django's own backends refuse them. A task that a schedule in the database starts has the backend's ``timeout`` and
``expires``.
"""

from collections.abc import Iterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field, fields
from datetime import timedelta
from typing import Any, Final, Self

from postroom import RetryRule
from postroom.django.toolkit import did_you_mean
from postroom.errors import DeclarationError
from postroom.extend import (
    OPTIONS,
    Api,
    Specification,
    option_names,
)

from .api import InvalidTask, Task

Rules = Mapping[type[Exception], RetryRule]


@dataclass(frozen=True, kw_only=True)
class PostroomTask(Task):  # type: ignore[type-arg]  # Django's class is generic only in its stubs
    """A task with options that override those of its backend. Raises InvalidTask for invalid options."""

    max_attempts: int | None = None
    backoff: float | timedelta | None = None
    timeout: float | timedelta | None = None
    expires: float | timedelta | None = None
    retry_rules: Rules = field(default_factory=dict, hash=False)

    def __new__(cls, **given: Any) -> Self:
        for name in given.keys() - {each.name for each in fields(cls)}:
            hint = did_you_mean(name, option_names(Api.TASK))
            if name in OPTIONS:
                hint = f": {OPTIONS[name].refusal(Api.TASK)}"
            raise InvalidTask(f"@task has no option {name!r}{hint}")
        return object.__new__(cls)

    def __post_init__(self) -> None:
        super().__post_init__()
        options = {name: getattr(self, name) for name in option_names(Api.TASK) if getattr(self, name) is not None}
        try:
            specification = Specification.parse(Api.TASK, f"task {self.module_path}", options)
        except DeclarationError as error:
            raise InvalidTask(str(error)) from None
        object.__setattr__(self, "max_attempts", specification.given.get("max_attempts"))
        object.__setattr__(self, "retry_rules", specification.given.get("retry_rules", {}))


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
