"""The options that ``@task`` passes on to its backend.

Django's own backends refuse them. In a shared queue, a task that a schedule in the database starts has the backend's
``timeout`` and ``expires``.
"""

import sys
from collections.abc import Iterator, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field, fields
from functools import cached_property
from typing import Any, Final, Self, cast

from django.tasks import Task
from django.tasks.exceptions import InvalidTask

from postroom import RetryRule
from postroom.django.toolkit import did_you_mean
from postroom.errors import DeclarationError
from postroom.extend import (
    OPTIONS,
    Api,
    Duration,
    Specification,
    option_names,
)

from .keys import KEY_OPTIONS, ArgumentKey, Key

Rules = Mapping[type[Exception], RetryRule]

RETRY_OPTIONS: Final = ("max_attempts", "backoff", "retry_for")
"""The options that ask for retries. Without one of them, a task that raises runs once, as on Django's backends."""

PER_CALL_OPTIONS: Final = (*RETRY_OPTIONS, "timeout", "expires", "retry_rules")
"""The options of a task that also apply in a shared queue. All others need ``queue_per_task``."""

WHOLE_QUEUE_OPTIONS: Final = (
    "limit",
    "rate",
    "total_limit",
    "total_rate",
    "concurrency",
    "max_concurrency",
    "processes",
    "dedicated",
)
"""The options that count all tasks of a queue together. A backend with one of them keeps its shared queues."""


@dataclass(frozen=True, kw_only=True)
class PostroomTask(Task):  # type: ignore[type-arg]  # Django's class is generic only in its stubs
    """A task with options that override those of its backend. Raises InvalidTask for invalid options."""

    max_attempts: int | None = None
    backoff: Duration | Sequence[Duration] | None = field(default=None, hash=False)
    retry_for: Duration | None = None
    timeout: Duration | None = None
    expires: Duration | None = None
    retry_rules: Rules = field(default_factory=dict, hash=False)
    max_crashes: int | None = None
    group: str | None = None
    limit: int | None = None
    rate: str | None = None
    cost: Key | None = field(default=None, hash=False)
    cost_rate: str | None = None
    limit_by: Key | None = field(default=None, hash=False)
    total_limit: int | None = None
    total_rate: str | None = None
    fair_by: Key | None = field(default=None, hash=False)
    order_by: Key | None = field(default=None, hash=False)
    max_concurrency: int | None = None
    concurrency: int | None = None
    processes: int | None = None
    thread_safe: bool | None = None
    dedicated: bool | None = None
    prefetch: int | None = None
    recycle_events: int | None = None
    recycle_memory: int | None = None
    max_bytes: int | None = None
    keep_details: bool | None = None
    burst: tuple[Duration, Duration] | None = field(default=None, hash=False)
    steady: tuple[Duration, Duration] | None = field(default=None, hash=False)

    def __new__(cls, **given: Any) -> Self:
        for name in given.keys() - {each.name for each in fields(cls)}:
            hint = did_you_mean(name, option_names(Api.TASK), only_typos=True)
            if name in OPTIONS:
                hint = f": {OPTIONS[name].refusal(Api.TASK)}"
            raise InvalidTask(f"@task has no option {name!r}{hint}")
        return object.__new__(cls)

    def __post_init__(self) -> None:
        super().__post_init__()
        try:
            options = self.parse_options()
        except DeclarationError as error:
            raise InvalidTask(str(error)) from None
        object.__setattr__(self, "max_attempts", options.get("max_attempts"))
        object.__setattr__(self, "retry_rules", options.get("retry_rules", {}))
        if self.own_queue_options:
            self._check_backend()

    def parse_options(self) -> dict[str, Any]:
        """Returns the options that the task gives, as its own queue takes them. Raises DeclarationError."""
        options = dict(Specification.parse(Api.TASK, f"task {self.module_path}", self._given_options()).given)
        for name in KEY_OPTIONS:
            if name in options:
                options[name] = ArgumentKey(self, options[name])
                options[name].check(name)
        return options

    @cached_property
    def own_queue_options(self) -> list[str]:
        """The names of the given options that only the task's own queue can apply."""
        return [name for name in self._given_options() if name not in PER_CALL_OPTIONS]

    @property
    def _postroom_definition(self) -> object:
        """What ``published`` and ``cancel_event`` read from a job, under the name ``DEFINITION``."""
        backend = self.get_backend()
        return backend.definition_of(self) if hasattr(backend, "definition_of") else None

    def _given_options(self) -> dict[str, Any]:
        return {name: getattr(self, name) for name in option_names(Api.TASK) if getattr(self, name) is not None}

    def _check_backend(self) -> None:
        """Raises InvalidTask if the task is being defined for a backend that gives it no queue."""
        # A backend without queues, such as EagerBackend, ignores the options.
        if getattr(self.get_backend(), "queue_per_task", True):
            return
        # A copy from ``using`` may stand for a call that was stored before the task moved to its present backend.
        original = defined_task(self.module_path)
        if original is not None and original.own_queue_options:
            return
        advice = f"remove queue_per_task from the OPTIONS of TASKS[{self.backend!r}]"
        if shared_options := [name for name in WHOLE_QUEUE_OPTIONS if self.get_backend().options.get(name)]:
            advice = f"move it to a second backend without {', '.join(shared_options)}"
        raise InvalidTask(
            f"task {self.module_path} needs a queue of its own for {', '.join(self.own_queue_options)}: {advice}"
        )


def defined_task(path: str) -> PostroomTask | None:
    """Returns the task that an imported module defines under this dotted path, or None."""
    module, _, name = path.rpartition(".")
    # ``getattr`` would resolve the module's lazy imports, and ``isinstance`` would evaluate its lazy objects.
    task = getattr(sys.modules.get(module), "__dict__", {}).get(name)
    if task is not None and issubclass(type(task), PostroomTask) and task.module_path == path:
        return cast(PostroomTask, task)
    return None


running_task: Final[ContextVar[object]] = ContextVar("postroom_task", default=None)
"""The task of the current event. Each event has a context of its own."""


class TaskRetryRules(Mapping[Any, RetryRule]):
    """The ``retry_rules`` of a task queue: the backend's rules, overridden by the options of the task that is running
    when they are read. The queue's ``max_attempts`` still retries a crash, and an error before the task starts."""

    def __init__(self, backend_rules: Rules, backend_options: Mapping[str, Any]) -> None:
        self._backend_rules = backend_rules
        self._backend_retries = any(backend_options.get(name) is not None for name in RETRY_OPTIONS)

    def __getitem__(self, kind: Any) -> RetryRule:
        return self._rules()[kind]

    def __iter__(self) -> Iterator[Any]:
        return iter(self._rules())

    def __len__(self) -> int:
        return len(self._rules())

    def _rules(self) -> Mapping[Any, RetryRule]:
        task = running_task.get()
        return self._backend_rules if task is None else self.of_task(task)

    def of_task(self, task: object) -> Mapping[Any, RetryRule]:
        """Returns the rules for a task, which has no options if it was declared for another backend."""
        rules: dict[Any, RetryRule] = {BaseException: RetryRule(), **self._backend_rules}
        if isinstance(task, PostroomTask):
            defaults = RetryRule(task.max_attempts, task.backoff, retry_for=task.retry_for)
            rules = {kind: rule.with_defaults(defaults) for kind, rule in (rules | dict(task.retry_rules)).items()}
        if self._backend_retries:
            return rules
        return {kind: RetryRule(max_attempts=1) if rule == RetryRule() else rule for kind, rule in rules.items()}
