"""The definition of every option of a declaration. CONTRIBUTING.md says how to add one."""

from collections.abc import Mapping
from enum import StrEnum, auto
from functools import cache, partial
from typing import Any, Final

from msgspec import Struct

from . import option_parsers as parse


class Api(StrEnum):
    """A place where options are given. Two of the five ways to declare work have two such places: ``assign_queue``
    goes with a ``Queue``, and a task of Django with the ``OPTIONS`` of its backend."""

    JOB = "job"
    FLOW = "flow"
    QUEUE = "Queue"
    ASSIGN_QUEUE = "assign_queue"
    TASK_BACKEND = "task backend"
    TASK = "task"
    CELERY = "Celery"


class Scope(StrEnum):
    """Who reads an option."""

    QUEUE = auto()
    """Every process, including the publishers. The option is one of ``Queue``."""
    HANDLER = auto()
    """The consumer and its executors. The option is a field of ``HandlerOptions``."""
    ASSIGNMENT = auto()
    """The code that builds the ``Assignment``."""


class Merge(StrEnum):
    """What becomes of an option when several jobs share a queue."""

    OWN = auto()
    """Each job has its own value."""
    INHERIT = auto()
    """Each job has its own value, by default that of the ``Queue``."""
    QUEUE_ONLY = auto()
    """Only the ``Queue`` may give it."""
    AGREE = auto()
    """A value other than the default applies to all jobs, and two such values are refused."""
    AGREE_IF_ONCE = auto()
    """All jobs with ``once`` must have the same value."""
    REPEAT = auto()
    """All jobs must have the same value, so that one job's declaration never moves or demotes another."""
    MAXIMUM = auto()
    """Each job has its own value, and the queue has the greatest. None does not count."""
    LONGEST = auto()
    """Like ``MAXIMUM``, but None means no limit."""


class Option(Struct, frozen=True):
    """The definition of an option. If its default is None, it accepts None without asking its parser.

    Attributes:
        refusals: The APIs where the option has no meaning, each with the reason. ``refusal`` adds the general ones.
        also_for: The APIs that take the option against their general rule. ``Api.CELERY`` refuses all others, and
            ``Api.TASK`` those that its backend refuses.
        other_parsers: The APIs that accept other values than ``parser`` does.
        for_steps: Whether the queue of a flow's parallel steps inherits this option of ``Scope.QUEUE``.
        needs_own_queue: Whether a flow publishes its calls of a job that gives this option to the job's own queue.
            Otherwise the flow runs the function itself, and the option has no effect on that step. It must stay true
            for every released option.
    """

    name: str
    default: Any
    parser: parse.Parser
    scope: Scope
    merge: Merge
    refusals: Mapping[Api, str] = {}
    also_for: tuple[Api, ...] = ()
    other_parsers: Mapping[Api, parse.Parser] = {}
    for_steps: bool = False
    needs_own_queue: bool = True

    def refusal(self, api: Api) -> str | None:
        """Returns why the API does not take this option, or None if it does."""
        if api in self.refusals:
            return self.refusals[api]
        if api in self.also_for:
            return None
        if api is Api.QUEUE and self.scope is not Scope.QUEUE:
            return "it says how the handler runs"
        if api is Api.ASSIGN_QUEUE and self.scope is Scope.QUEUE:
            return "it also applies in processes that do not import the handler"
        if api is Api.TASK:
            return self.refusal(Api.TASK_BACKEND)
        if api is Api.CELERY:
            return "Celery's own settings and task options decide how its tasks run"
        return None


_FLOWS_RESUME: Final = (
    "a flow is enqueued again each time that it resumes, so it cannot have order_by or unique_by. To start only "
    "one flow for a key, enqueue it with with_options(job_id=…)"
)
_NO_UNIQUENESS: Final = {
    Api.FLOW: _FLOWS_RESUME,
    Api.TASK_BACKEND: "Django promises each enqueued task a result of its own, so none may replace another; use @job",
}
_NO_TRANSACTION: Final = {
    Api.TASK_BACKEND: "the transaction of once would hide a task's status and roll back its errors; use @job"
}
_NO_VERSION: Final = {Api.TASK_BACKEND: "a task's result stores its arguments without a version; use @job"}
_NO_COMMON_KEY: Final = {
    Api.TASK_BACKEND: "a key names parameters, and a backend's tasks have different ones; "
    "use @job, or give it to @task"
}
_NO_COST: Final = {
    Api.FLOW: "a flow starts again each time that it resumes; give it to a job that the flow calls as a step",
    Api.TASK_BACKEND: "a cost depends on parameters, and a backend's tasks have different ones; give it to @task",
}
_NO_SCHEDULE: Final = {Api.TASK_BACKEND: "Django's tasks have no schedules; enqueue the task from a scheduled job"}
_NO_BATCHES: Final = dict.fromkeys(
    (Api.JOB, Api.FLOW, Api.TASK_BACKEND), "only a BatchWorker under @assign_queue runs batches"
)

_parse_concurrency: Final = partial(parse.count, maximum=1000)

_TABLE: Final = (
    # Retries and timeouts
    Option("max_attempts", 10, parse.count, Scope.QUEUE, Merge.INHERIT, for_steps=True),
    Option("backoff", 5.0, parse.backoff, Scope.QUEUE, Merge.INHERIT, for_steps=True),
    Option("retry_for", None, parse.waiting_time, Scope.QUEUE, Merge.INHERIT, for_steps=True),
    Option(
        "retry_rules",
        None,
        parse.retry_rules,
        Scope.ASSIGNMENT,
        Merge.OWN,
        other_parsers={Api.TASK: partial(parse.retry_rules, drop_wins=True)},
    ),
    Option("max_crashes", 3, parse.count, Scope.QUEUE, Merge.QUEUE_ONLY, for_steps=True),
    Option("timeout", 300.0, parse.time_limit, Scope.HANDLER, Merge.LONGEST),
    Option("expires", None, parse.waiting_time, Scope.QUEUE, Merge.INHERIT),
    # Workers and queues
    Option("group", None, parse.group, Scope.HANDLER, Merge.REPEAT),
    Option(
        "priority",
        0,
        parse.priority,
        Scope.HANDLER,
        Merge.REPEAT,
        refusals={Api.TASK: "a task has Django's own priority, from -100 to 100"},
    ),
    Option(
        "queue",
        None,
        parse.unchanged,
        Scope.ASSIGNMENT,
        Merge.OWN,
        refusals={Api.TASK_BACKEND: "Django names queues by a backend's QUEUES and a task's queue_name"},
    ),
    Option(
        "formerly",
        None,
        parse.former_names,
        Scope.ASSIGNMENT,
        Merge.OWN,
        refusals={
            **dict.fromkeys((Api.QUEUE, Api.ASSIGN_QUEUE), "a queue keeps its name when its handler is renamed"),
            Api.TASK_BACKEND: "Django finds a task by its path, so keep a task with the old name; or use @job",
        },
        needs_own_queue=False,
    ),
    # Schedules. ``parse_schedule`` parses the two options together.
    Option(
        "every", None, parse.unchanged, Scope.ASSIGNMENT, Merge.OWN, refusals=_NO_SCHEDULE, also_for=(Api.CELERY,)
    ),
    Option("missed", "latest", parse.unchanged, Scope.ASSIGNMENT, Merge.OWN, refusals=_NO_SCHEDULE),
    # Limits and order
    Option("limit", None, parse.count, Scope.QUEUE, Merge.QUEUE_ONLY),
    Option("rate", None, parse.rate, Scope.QUEUE, Merge.QUEUE_ONLY),
    Option("cost", None, parse.cost, Scope.QUEUE, Merge.INHERIT, refusals=_NO_COST, also_for=(Api.TASK,)),
    Option("cost_rate", None, parse.rate, Scope.QUEUE, Merge.QUEUE_ONLY, refusals=_NO_COST, also_for=(Api.TASK,)),
    Option("limit_by", None, parse.key, Scope.QUEUE, Merge.QUEUE_ONLY, refusals=_NO_COMMON_KEY, also_for=(Api.TASK,)),
    Option("total_limit", None, parse.count, Scope.QUEUE, Merge.QUEUE_ONLY),
    Option("total_rate", None, parse.rate, Scope.QUEUE, Merge.QUEUE_ONLY),
    Option("fair_by", None, parse.key, Scope.QUEUE, Merge.QUEUE_ONLY, refusals=_NO_COMMON_KEY, also_for=(Api.TASK,)),
    Option(
        "priorities",
        False,
        parse.flag,
        Scope.QUEUE,
        Merge.QUEUE_ONLY,
        refusals={Api.TASK_BACKEND: "a task may always have a priority, which selects one of three queues"},
        for_steps=True,
    ),
    Option(
        "order_by",
        None,
        parse.key,
        Scope.QUEUE,
        Merge.QUEUE_ONLY,
        refusals={**_NO_COMMON_KEY, Api.FLOW: _FLOWS_RESUME},
        also_for=(Api.TASK,),
    ),
    # Duplicates
    Option("unique_by", None, parse.key, Scope.QUEUE, Merge.OWN, refusals=_NO_UNIQUENESS),
    Option("keep", "latest", parse.keep, Scope.QUEUE, Merge.OWN, refusals=_NO_UNIQUENESS),
    Option("debounce", None, parse.waiting_time, Scope.QUEUE, Merge.OWN, refusals=_NO_UNIQUENESS),
    Option("debounce_max", None, parse.waiting_time, Scope.QUEUE, Merge.OWN, refusals=_NO_UNIQUENESS),
    Option(
        "once",
        False,
        parse.flag,
        Scope.HANDLER,
        Merge.MAXIMUM,
        refusals={
            **_NO_TRANSACTION,
            Api.FLOW: "a flow outlasts a transaction, so call its steps by run.once instead",
        },
    ),
    Option("using", None, parse.database_alias, Scope.HANDLER, Merge.AGREE_IF_ONCE, refusals=_NO_TRANSACTION),
    # Concurrency and processes
    Option("max_concurrency", None, _parse_concurrency, Scope.HANDLER, Merge.AGREE),
    Option("concurrency", None, _parse_concurrency, Scope.HANDLER, Merge.AGREE),
    Option("processes", None, partial(parse.count, maximum=256), Scope.HANDLER, Merge.AGREE),
    Option("thread_safe", True, parse.flag, Scope.HANDLER, Merge.AGREE),
    Option("dedicated", False, parse.flag, Scope.HANDLER, Merge.AGREE),
    Option("prefetch", None, parse.count, Scope.HANDLER, Merge.AGREE),
    Option("recycle_events", None, parse.count, Scope.HANDLER, Merge.AGREE, also_for=(Api.CELERY,)),
    Option("recycle_memory", None, parse.count, Scope.HANDLER, Merge.AGREE, also_for=(Api.CELERY,)),
    # Batches
    Option("batch_size", 100, partial(parse.count, maximum=10_000), Scope.HANDLER, Merge.AGREE, refusals=_NO_BATCHES),
    Option(
        "batch_seconds", 1.0, partial(parse.delay, maximum=3600), Scope.HANDLER, Merge.AGREE, refusals=_NO_BATCHES
    ),
    # Arguments
    Option("version", 1, parse.count, Scope.QUEUE, Merge.INHERIT, refusals=_NO_VERSION),
    Option("upgrade", None, parse.upgrade, Scope.QUEUE, Merge.INHERIT, refusals=_NO_VERSION),
    Option("max_bytes", 1 << 20, parse.payload_size, Scope.QUEUE, Merge.QUEUE_ONLY, for_steps=True),
    # Results, history and monitoring
    Option(
        "keep_results",
        None,
        parse.time_limit,
        Scope.HANDLER,
        Merge.MAXIMUM,
        refusals={
            Api.TASK: "Django asks the backend for results, so give it in the backend's OPTIONS in the setting TASKS"
        },
        # A backend stores its results itself, and 0 turns that off.
        other_parsers={Api.TASK_BACKEND: parse.unchanged},
    ),
    Option(
        "search_by",
        (),
        parse.search_paths,
        Scope.QUEUE,
        Merge.QUEUE_ONLY,
        refusals={Api.TASK: "a task's positional arguments are stored without their names; use @job"},
        also_for=(Api.CELERY,),
    ),
    Option("keep_details", None, parse.flag, Scope.QUEUE, Merge.INHERIT, also_for=(Api.CELERY,), for_steps=True),
    Option("burst", (120.0, 240.0), parse.thresholds, Scope.HANDLER, Merge.AGREE),
    Option("steady", (30.0, 60.0), parse.thresholds, Scope.HANDLER, Merge.AGREE),
)

OPTIONS: Final = {option.name: option for option in _TABLE}
DEFAULTS: Final = {option.name: option.default for option in _TABLE}


@cache
def option_names(api: Api) -> tuple[str, ...]:
    """Returns the names of the options that an API takes."""
    return tuple(option.name for option in _TABLE if option.refusal(api) is None)
