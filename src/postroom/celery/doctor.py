"""Finds what a Celery application has set up that cannot work on Postroom, or has no effect there."""

import inspect
import logging
import sys
from collections import defaultdict
from collections.abc import Collection, Iterator
from importlib.util import find_spec
from typing import Final

from celery import Celery
from kombu.common import Broadcast
from kombu.utils.imports import symbol_by_name

from postroom.base.finding import Finding
from postroom.base.formatting import pluralize
from postroom.base.system.libraries import imported
from postroom.base.text.shell import shell_command
from postroom.base.url import masked
from postroom.base.wire.reserved_names import CELERY_PREFIX
from postroom.extend import Broker, Extension, Figures, assignments, current

from .compatibility import Group, Support
from .publishing import joins_by_default
from .queues import priorities
from .usage import UsedFeature, not_honoured, own_tasks

log = logging.getLogger("postroom")

ABOUT: Final = "celery"
MAX_NAMES: Final = 5
STEP_METHODS: Final = (
    *("include", "create", "start", "stop", "close", "terminate", "shutdown"),
    *("register_with_event_loop", "get_consumers"),
)
PICKLE: Final = ("pickle", "application/x-python-serialize")


class Doctor(Extension):
    """Reports the findings about ``app`` to ``doctor``, and logs the problems and what is not honoured when a
    consumer starts."""

    def __init__(self, app: Celery) -> None:
        self._app = app
        self._has_logged = False

    def check(self, queue: str) -> None:
        if self._has_logged:
            return
        self._has_logged = True
        uses = list(not_honoured(self._app))
        problems = [finding for finding in _check_structure(self._app) if finding.level == "problem"]
        harmless = [use for use in uses if use.group.support is Support.WITHOUT_EFFECT]
        harmful = [use for use in uses if use not in harmless]
        for finding in (*problems, *_group_by_reason(harmful)):
            log.warning("%s: %s. Next step: %s", finding.about, finding.what, finding.remedy)
        if harmless:
            log.warning(
                "%s: these have no effect under Postroom: %s. Run postroom doctor to see why",
                ABOUT,
                _format_uses(harmless),
            )

    def diagnose(self, broker: Broker | None) -> Iterator[Finding]:
        app = self._app
        yield Finding.ok(ABOUT, f"the application has {pluralize(len(own_tasks(app)), 'task')}")
        yield from _check_structure(app)
        yield from _group_by_reason(list(not_honoured(app)))
        for check in (_check_pickle, _check_side_effects, _check_monitoring):
            yield from check(app)
        if broker is not None:
            yield from _check_unnamed_queues(broker)


def _group_by_reason(uses: list[UsedFeature]) -> Iterator[Finding]:
    """Yields one finding for all uses that share a reason. It shows no values, because they may be secrets."""
    by_group: defaultdict[Group, list[UsedFeature]] = defaultdict(list)
    for use in uses:
        by_group[use.group].append(use)
    for group, members in by_group.items():
        message = (
            f"{_format_uses(members)} {'is' if len(members) == 1 else 'are'} {group.support}, because {group.reason}"
        )
        remedy = group.instead or "remove it once Celery's own workers are gone"
        yield Finding("problem" if group.is_problem else "warning", ABOUT, message, remedy)


def _format_uses(uses: list[UsedFeature]) -> str:
    forms = {"setting": "{name}", "task option": "the option {name} (of {tasks})", "signal": "the signal {name}"}
    return ", ".join(forms[use.kind].format(name=use.name, tasks=_abbreviate_names(use.tasks)) for use in uses)


def _check_structure(app: Celery) -> Iterator[Finding]:
    """Yields the findings about the values of honoured settings, and about what extends Celery."""
    for check in (_check_connections, _check_worker, _check_singletons, _check_routing):
        yield from check(app)


def _check_connections(app: Celery) -> Iterator[Finding]:
    url = app.conf.broker_write_url or "amqp://"
    first = url if isinstance(url, str) else url[0]
    if not first.startswith("postroom://"):
        yield Finding.problem(
            ABOUT,
            f"its broker_url is {masked(first)}, so new tasks do not come to Postroom",
            'set it to "postroom://", also in the environment variable CELERY_BROKER_URL, which has precedence',
        )
    if str(app.conf.result_backend).startswith("rpc"):
        message = "the result backend rpc:// sends results through the broker, which postroom:// cannot do"
        yield Finding.problem(ABOUT, message, 'set result_backend to "postroom://"')
    if app.conf.task_always_eager:
        yield Finding.warning(ABOUT, "task_always_eager runs every task in its caller", "remove it, except in tests")


def _check_worker(app: Celery) -> Iterator[Finding]:
    if steps := [name for kind in ("worker", "consumer") for name in _started_steps(app, kind)]:
        yield Finding.problem(
            ABOUT,
            f"bootsteps are created, but not started: {_abbreviate_names(steps)}",
            "use the signals worker_ready and worker_shutdown; for a liveness probe, --health",
        )
    if commands := _control_commands():
        message = f"custom control commands are not carried out: {_abbreviate_names(commands)}"
        yield Finding.problem(ABOUT, message, "make each a task")


def _started_steps(app: Celery, kind: str) -> Iterator[str]:
    """Yields the names of the application's bootsteps that do more than their ``__init__``."""
    for step in map(symbol_by_name, app.steps[kind]):
        own = [base for base in step.__mro__ if base.__module__ != "celery.bootsteps"]
        if any(method in vars(base) for base in own for method in STEP_METHODS):
            yield step.__name__


def _control_commands() -> list[str]:
    control = imported("celery.worker.control")  # an application must import it to add a command
    commands = {} if control is None else control.Panel.data
    return [name for name, function in commands.items() if not function.__module__.startswith("celery.")]


def _check_singletons(app: Celery) -> Iterator[Finding]:
    """Yields a problem if celery-singleton would take ``postroom://`` for the URL of its Redis."""
    names = [
        task.name
        for task in own_tasks(app)
        if (config := getattr(task, "singleton_config", None)) is not None
        and str(config.backend_url).startswith("postroom://")
        and config.backend_class.__init__.__module__.startswith("celery_singleton.")  # others may ignore the URL
    ]
    if names:
        message = (
            "celery-singleton takes broker_url for its Redis, so each call of these tasks raises: "
            f"{_abbreviate_names(names)}"
        )
        yield Finding.problem(ABOUT, message, "set singleton_backend_url to the URL of a Redis server")


def _check_routing(app: Celery) -> Iterator[Finding]:
    for queue in app.amqp.queues.values():
        kinds = {binding.exchange.type for binding in (queue, *queue.bindings) if binding.exchange}
        arguments = set(queue.queue_arguments or ()) - {"x-max-priority", "x-queue-type"}
        arguments |= {name for name in ("message_ttl", "max_length", "max_length_bytes") if getattr(queue, name)}
        if isinstance(queue, Broadcast):
            message = f"no task can be published to the broadcast queue {queue.alias}"
            yield Finding.problem(ABOUT, message, "give each host a queue of its own, and publish to each")
        elif unknown := kinds - {"direct", "topic", "fanout"}:
            message = f"the queue {queue.name} has an exchange of the type {_abbreviate_names(unknown)}"
            yield Finding.problem(ABOUT, message, "use direct, topic or fanout")
        elif arguments:
            message = f"the arguments of the queue {queue.name} have no effect: {_abbreviate_names(arguments)}"
            yield Finding.warning(ABOUT, message, "give its tasks expires; a failed task is a dead letter anyway")
    prioritized_tasks = [name for name, task in app.tasks.items() if task.priority is not None]
    if prioritized_tasks and priorities(app) == (None, False):
        message = (
            "without task_default_priority, only the priorities 1 and 2 overtake others: "
            f"{_abbreviate_names(prioritized_tasks)}"
        )
        yield Finding.warning(ABOUT, message, "set it to 5, and all lower numbers overtake tasks without a priority")


def _check_pickle(app: Celery) -> Iterator[Finding]:
    for setting, store, victims in (
        ("accept_content", "the broker, the outbox or the result backend", "reads tasks or results"),
        ("result_accept_content", "the result backend", "reads results"),
    ):
        if any(name in (app.conf[setting] or ()) for name in PICKLE):
            yield Finding.warning(
                ABOUT,
                f"{setting} allows pickle, so anyone who can write to {store} can run any code in each process that "
                f"{victims}. If that is your database, an SQL injection is enough",
                f"serialize with JSON, and remove pickle from {setting} once nothing pickled is left",
            )
            return


def _check_side_effects(app: Celery) -> Iterator[Finding]:
    """Yields a warning for the task classes that run code of their own at a call that may be rolled back."""
    if current().database is None and "sqlalchemy" not in sys.modules:  # only its web server may call bind()
        return
    classes = {
        f"{base.__module__}.{base.__name__}"
        for task in own_tasks(app)
        if not hasattr(task, "outbox") and joins_by_default(task)
        for base in type(task).__mro__
        if _may_have_side_effects(base)
    }
    if classes:
        yield Finding.warning(
            ABOUT,
            f"these task classes override apply_async or delay: {_abbreviate_names(classes)}. A "
            "rollback drops the task, but "
            "does not undo what they did outside the database, such as taking a lock",
            "give the class outbox=False if it has such a side effect, and otherwise outbox=True",
        )


def _may_have_side_effects(task_class: type) -> bool:
    """Returns whether a class overrides how its tasks are published. A method that calls ``on_commit`` does not
    count, because a rollback has dropped its tasks on Celery's broker too."""
    if task_class.__module__.startswith("celery."):
        return False
    methods = [vars(task_class)[name] for name in ("apply_async", "delay") if name in vars(task_class)]
    codes = [getattr(inspect.unwrap(method), "__code__", None) for method in methods]
    return any(code is None or "on_commit" not in code.co_names for code in codes)


def _check_monitoring(app: Celery) -> Iterator[Finding]:
    if monitors := [name for name in ("flower", "django_celery_monitor") if find_spec(name)]:
        message = (
            f"Celery's events are not sent, so these installed monitors see nothing: {_abbreviate_names(monitors)}"
        )
        yield Finding.warning(ABOUT, message, "use Postroom's dashboard and postroom metrics")


def _check_unnamed_queues(broker: Broker) -> Iterator[Finding]:
    """Yields a problem for each Celery queue that has waiting tasks, no consumer and no declared handler. Only a call
    has named such a queue, so ``postroom worker`` does not consume it."""
    celery_queues = [name for name in broker.queues() if name.startswith(CELERY_PREFIX)]
    unassigned = [name for name in celery_queues if name not in assignments()]
    for name, figures in broker.all_figures(unassigned).items():
        if isinstance(figures, Figures) and (figures.ready or figures.delayed) and not figures.consumers:
            command = shell_command(t"postroom worker -Q {name.removeprefix(CELERY_PREFIX)}")
            yield Finding.problem(
                f"queue {name}",
                f"{pluralize(figures.ready + (figures.delayed or 0), 'task')} waiting, and no worker",
                f"add it to task_queues, or run {command}",
            )


def _abbreviate_names(names: Collection[str]) -> str:
    return ", ".join(sorted(names)[:MAX_NAMES]) + (" …" if len(names) > MAX_NAMES else "")
