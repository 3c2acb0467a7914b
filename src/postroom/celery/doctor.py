"""Finds what a Celery application has set up that cannot work on Postroom, or has no effect there."""

import logging
import re
import sys
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from celery import Celery, signals
from celery.app.defaults import DEFAULTS
from celery.app.task import Task
from kombu.common import Broadcast

from postroom.base.finding import Finding
from postroom.base.formatting import counted
from postroom.base.url import masked
from postroom.base.wire.reserved_names import CELERY_PREFIX
from postroom.extend import Broker, Extension, Figures, assignments

from .queues import priorities

log = logging.getLogger("postroom")

ABOUT: Final = "celery"
MAX_NAMES: Final = 5

WITHOUT_EFFECT: Final = {
    "Postroom's own settings configure the broker": (
        *("broker_transport_options", "broker_use_ssl", "broker_heartbeat", "broker_login_method"),
        *("broker_connection_timeout", "broker_connection_retry", "broker_connection_retry_on_startup"),
        *("broker_connection_max_retries", "broker_channel_error_retry", "broker_failover_strategy"),
        *("task_default_delivery_mode", "task_default_queue_type"),
    ),
    "a publish is tried for Postroom's publish_timeout": ("task_publish_retry", "task_publish_retry_policy"),
    "a consumer adapts its prefetch by itself": ("worker_prefetch_multiplier", "worker_disable_prefetch"),
    "the consumer replaces that part of Celery's worker": (
        *("worker_state_db", "worker_timer", "worker_timer_precision", "worker_lost_wait", "worker_pool_restarts"),
        *("worker_proc_alive_timeout", "worker_cancel_long_running_tasks_on_connection_loss"),
        *("worker_enable_remote_control", "worker_soft_shutdown_timeout"),
    ),
}


class Doctor(Extension):
    """Reports the findings about ``app`` to ``doctor``, and logs the problems when a consumer starts."""

    def __init__(self, app: Celery) -> None:
        self._app = app
        self._has_logged = False

    def check(self, queue: str) -> None:
        if self._has_logged:
            return
        self._has_logged = True
        for check in (_connections, _worker, _tasks, _routing):
            for each in check(self._app):
                if each.level == "problem":
                    log.warning("%s: %s; to fix it: %s", each.about, each.what, each.remedy)

    def diagnose(self, broker: Broker | None) -> Iterator[Finding]:
        app = self._app
        tasks = [name for name in app.tasks if not name.startswith("celery.")]
        yield Finding.ok(ABOUT, f"the application has {counted(len(tasks), 'task')}")
        for check in (_connections, _worker, _tasks, _routing, _monitoring, _settings):
            yield from check(app)
        if broker is not None:
            yield from _unnamed_queues(broker)


def _connections(app: Celery) -> Iterator[Finding]:
    url = app.conf.broker_write_url or "amqp://"
    first = url if isinstance(url, str) else url[0]
    if not first.startswith("postroom://"):
        yield Finding.problem(
            ABOUT,
            f"its broker_url is {masked(first)}, so new tasks do not come to Postroom",
            'set it to "postroom://", also in the environment variable CELERY_BROKER_URL, which has precedence',
        )
    if str(app.conf.result_backend).startswith("rpc"):
        what = "the result backend rpc:// sends results through the broker, which postroom:// cannot do"
        yield Finding.problem(ABOUT, what, 'set result_backend to "postroom://"')
    if app.conf.task_protocol != 2:
        yield Finding.problem(ABOUT, "tasks cannot be published in protocol 1", "remove the setting task_protocol")
    if app.conf.task_always_eager:
        yield Finding.warning(ABOUT, "task_always_eager runs every task in its caller", "remove it, except in tests")


def _worker(app: Celery) -> Iterator[Finding]:
    steps = [getattr(step, "__name__", str(step)) for kind in ("worker", "consumer") for step in app.steps[kind]]
    if steps:
        yield Finding.problem(
            ABOUT,
            f"bootsteps do not run: {_some(steps)}",
            "use the signals worker_process_init and worker_process_shutdown; for a liveness probe, --health",
        )
    if commands := _control_commands():
        what = f"custom control commands are not carried out: {_some(commands)}"
        yield Finding.problem(ABOUT, what, "make each a task")
    unsent = signals.heartbeat_sent, signals.task_unknown, signals.task_rejected
    if names := [each.name for each in unsent if each.receivers]:
        what = f"these signals have receivers, and are never sent: {_some(names)}"
        yield Finding.problem(
            ABOUT, what, "use --health for a liveness probe, and on_buried for tasks that did not run"
        )
    if _is_set(app, "worker_consumer"):
        yield Finding.problem(
            ABOUT, "the class in worker_consumer is not used", "move its work into signals, and remove it"
        )
    if _is_set(app, "worker_autoscaler"):
        yield Finding.warning(
            ABOUT, "there is no autoscaler", "give a fixed -c, and scale hosts by postroom_clear_seconds"
        )
    if any(name in str(app.conf.worker_pool) for name in ("gevent", "eventlet")):
        what = f"worker_pool is {app.conf.worker_pool}, but tasks do not run in greenlets"
        yield Finding.problem(ABOUT, what, "run them on threads, with --threads, or write them as async def")


def _control_commands() -> list[str]:
    control = sys.modules.get("celery.worker.control")  # an application must import it to add a command
    commands = {} if control is None else control.Panel.data
    return [name for name, function in commands.items() if not function.__module__.startswith("celery.")]


def _tasks(app: Celery) -> Iterator[Finding]:
    for part, advice in (("Request", "on_failure, or the signal task_failure"), ("Strategy", "before_start")):
        names = [name for name, task in app.tasks.items() if getattr(task, part) != getattr(Task, part)]
        if names:
            yield Finding.problem(
                ABOUT,
                f"the custom {part} of these tasks is not used: {_some(names)}",
                f"move its work into the task's {advice}; for celery-batches, use a BatchWorker",
            )


def _routing(app: Celery) -> Iterator[Finding]:
    for queue in app.amqp.queues.values():
        kinds = {each.exchange.type for each in (queue, *queue.bindings) if each.exchange}
        arguments = set(queue.queue_arguments or ()) - {"x-max-priority", "x-queue-type"}
        arguments |= {name for name in ("message_ttl", "max_length", "max_length_bytes") if getattr(queue, name)}
        if isinstance(queue, Broadcast):
            what = f"no task can be published to the broadcast queue {queue.alias}"
            yield Finding.problem(ABOUT, what, "give each host a queue of its own, and publish to each")
        elif unknown := kinds - {"direct", "topic", "fanout"}:
            what = f"the queue {queue.name} has an exchange of the type {_some(list(unknown))}"
            yield Finding.problem(ABOUT, what, "use direct, topic or fanout")
        elif arguments:
            what = f"the arguments of the queue {queue.name} have no effect: {_some(list(arguments))}"
            yield Finding.warning(ABOUT, what, "give its tasks expires; a failed task is a dead letter anyway")
    ranked = [name for name, task in app.tasks.items() if task.priority is not None]
    if ranked and priorities(app) == (None, False):
        what = f"without task_default_priority, only the priorities 1 and 2 overtake others: {_some(ranked)}"
        yield Finding.warning(ABOUT, what, "set it to 5, and all lower numbers overtake tasks without a priority")
    if app.conf.worker_direct:
        yield Finding.problem(ABOUT, "worker_direct makes no queue for each host", "name one with -Q on each host")


def _monitoring(app: Celery) -> Iterator[Finding]:
    signs = [name for name in ("worker_send_task_events", "task_send_sent_event") if app.conf[name]]
    signs += [f"{name} is installed" for name in ("flower", "django_celery_monitor") if find_spec(name)]
    if signs:
        what = f"Celery's events are not sent, so Flower and other monitors see nothing ({', '.join(signs)})"
        yield Finding.warning(ABOUT, what, "use Postroom's dashboard and postroom metrics")
    if readers := _redis_readers(app):
        yield Finding.warning(
            ABOUT,
            f"these modules seem to read Celery's queues from Redis, where none is: {_some(readers)}",
            "use postroom.queue_figures; of a channel's client, only llen and ping work",
        )


def _redis_readers(app: Celery) -> list[str]:
    """Returns the imported modules, in the packages that have tasks, that mention Celery and read Redis's lists."""
    packages = {task.__module__.partition(".")[0] for task in app.tasks.values()} - {"celery", "postroom"}
    found = []
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] in packages and (path := getattr(module, "__file__", None)):
            try:
                code = Path(path).read_bytes().lower()
            except OSError:  # it is in an archive
                continue
            has_channel = b".client.llen(" in code or re.search(rb"channel(\(\))?\.client\b", code)  # its llen works
            reads = b".lrange(" in code or b'"unacked"' in code or (b".llen(" in code and not has_channel)
            if reads and b"celery" in code:
                found.append(name)
    return found


def _settings(app: Celery) -> Iterator[Finding]:
    for reason, settings in WITHOUT_EFFECT.items():
        if given := [name for name in settings if _is_set(app, name)]:
            what = f"these settings have no effect, because {reason}: {', '.join(given)}"
            yield Finding.warning(ABOUT, what, "remove them when you no longer need the old broker")


def _is_set(app: Celery, name: str) -> bool:
    return name in DEFAULTS and app.conf[name] not in (DEFAULTS[name], None, {})


def _unnamed_queues(broker: Broker) -> Iterator[Finding]:
    """Yields a problem for each Celery queue that has waiting tasks, no consumer and no declared worker. Only a call
    has named such a queue, so ``process_queue --all`` does not consume it."""
    unnamed = [name for name in broker.queues() if name.startswith(CELERY_PREFIX)]
    for name, figures in broker.all_figures([each for each in unnamed if each not in assignments()]).items():
        if isinstance(figures, Figures) and (figures.ready or figures.delayed) and not figures.consumers:
            yield Finding.problem(
                f"queue {name}",
                f"{counted(figures.ready + (figures.delayed or 0), 'task')} waiting, and no consumer",
                f"add it to task_queues, or run postroom process_queue -Q {name.removeprefix(CELERY_PREFIX)}",
            )


def _some(names: list[str]) -> str:
    return ", ".join(sorted(names)[:MAX_NAMES]) + (" …" if len(names) > MAX_NAMES else "")
