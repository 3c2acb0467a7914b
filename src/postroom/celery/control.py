"""Answers the commands of ``app.control`` and ``inspect()``, from the broker and from the reports of consumers.

A node is a host with consumers of Celery's queues, and is called ``celery@HOST`` like Celery's worker.
"""

import logging
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

import msgspec
from celery import Celery
from kombu.matcher import match
from kombu.serialization import prepare_accept_content
from kombu.utils.functional import maybe_list

from postroom.base.policy.report import ConsumerReport
from postroom.base.wire.reserved_names import CELERY_PREFIX, celery_queue
from postroom.base.wire.states import EventState
from postroom.extend import InspectedEvent, MissingQueue, broker, current, relay_of_process, settings
from postroom.operate.health.listing import list_queues_in_broker

from . import revocations
from .endings import mark_as_revoked
from .message import TaskMessage, body_of, headers_of, properties_of
from .queues import names
from .transactions import send_task, uncommitted_task

log = logging.getLogger("postroom")

MAX_SCHEDULED: Final = 1000  # of each queue
STAND_IN_AFTER: Final = 3600.0
"""A revoked task that is due later than this many seconds is replaced by a stand-in, which is due at once, so that
it cannot outlive its revocation."""

INSTEAD: Final = {
    "add_consumer": "postroom resume, or start a worker with -Q",
    "cancel_consumer": "postroom pause",
    "shutdown": "send SIGTERM to the worker",
    "rate_limit": "set rate_limit on the task",
    "time_limit": "set time_limit on the task or the call",
    "enable_events": "use the dashboard or the metrics",
}


class Node:
    """The consumers of one host. The node with ``is_first`` also reports the tasks that wait in the broker."""

    def __init__(self, app: Celery, name: str, reports: list[ConsumerReport], is_first: bool) -> None:
        self._app = app
        self._name = name
        self._reports = reports
        self._is_first = is_first

    def ping(self, **_: Any) -> Any:
        return {"ok": "pong"}

    def registered(self, **_: Any) -> Any:
        """Lists the tasks of this process's code, which is taken to be that of the consumers."""
        self._app.loader.import_default_modules()
        return sorted(name for name in self._app.tasks if not name.startswith("celery."))

    def active_queues(self, **_: Any) -> Any:
        queues = sorted({self._celery_name(report.queue) for report in self._reports if not report.stopping})
        known = self._app.amqp.queues
        return [(known.get(name) or known.new_missing(name)).as_dict(recurse=True) for name in queues]

    def active(self, **_: Any) -> Any:
        """Lists the running tasks. Their arguments are left out, because consumers do not report payloads."""
        return [
            {
                "id": task.event,
                "name": task.name,
                "type": task.name,
                "hostname": self._name,
                "time_start": time.time() - task.seconds,
                "worker_pid": task.executor,
                "acknowledged": False,
                "delivery_info": {"exchange": "", "routing_key": self._celery_name(report.queue)},
            }
            for report in self._reports
            for task in report.running
        ]

    def reserved(self, **_: Any) -> Any:
        held = sum(max(0, report.in_hand - len(report.running)) for report in self._reports)
        if not held:
            return []
        return {"error": f"{held} tasks are prefetched, and Postroom cannot list them: postroom queues counts them"}

    def scheduled(self, **_: Any) -> Any:
        """Lists the tasks with a countdown, up to ``MAX_SCHEDULED`` of each queue. They wait in the broker, so only
        the first node reports them."""
        if not self._is_first:
            return []
        return [task for queue in queues(self._app) for task in self._delayed(queue)]

    def query_task(self, ids: Any = (), **_: Any) -> Any:
        task_ids = set(maybe_list(ids))
        tasks = {task["id"]: ["active", task] for task in self.active() if task["id"] in task_ids}
        if not self._is_first:
            return tasks
        for queue in {report.queue for report in self._reports}:
            for task_id in task_ids - set(tasks):
                event = broker().find(queue, task_id)
                if event is not None and event.state is EventState.DELAYED:
                    tasks[task_id] = ["scheduled", {"id": task_id}]
        return tasks

    def stats(self, **_: Any) -> Any:
        """Returns the node's finished tasks, pool size and uptime. ``total`` counts by queue, whereas Celery counts
        by task name."""
        total: Counter[str] = Counter()
        slots: Counter[str] = Counter()
        for report in self._reports:
            total[self._celery_name(report.queue)] += report.done
            slots[report.consumer] = max(slots[report.consumer], report.slots)  # its queues share a pool
        pool = {"implementation": "postroom", "max-concurrency": slots.total()}
        return {"total": dict(total), "pool": pool, "uptime": round(max(report.up for report in self._reports))}

    def _delayed(self, queue: str) -> Iterator[dict[str, Any]]:
        accept = prepare_accept_content(self._app.conf.accept_content)
        try:
            delayed = broker().peek_delayed(queue, MAX_SCHEDULED)
        except MissingQueue:
            return
        for _, event in delayed:
            message = msgspec.json.decode(event.body, type=TaskMessage)
            args, kwargs, _ = body_of(message, accept)
            properties = properties_of(message)
            request = {"id": event.id, "name": message.task, "type": message.task, "args": args, "kwargs": kwargs}
            request["delivery_info"] = properties.get("delivery_info")
            yield {"eta": headers_of(message)["eta"], "priority": properties.get("priority"), "request": request}

    def _celery_name(self, queue: str) -> str:
        known = (name for name in names(self._app) if celery_queue(name) == queue)
        return next(known, queue.removeprefix(CELERY_PREFIX))


QUESTIONS: Final[dict[str, Callable[..., Any]]] = {
    name: method for name, method in vars(Node).items() if not name.startswith("_")
}


def answer(app: Celery, command: Mapping[str, Any]) -> dict[str, Any]:
    """Carries out a command, and returns the reply of each node. An unknown command is logged, and answered with an
    error. Raises BrokerError."""
    method = command["method"]
    arguments = command["arguments"]
    if method in QUESTIONS:
        return {name: QUESTIONS[method](node, **arguments) for name, node in _nodes(app, command).items()}
    if method == "revoke":
        reply = _revoke(app, maybe_list(arguments["task_id"]) or [], terminate=bool(arguments.get("terminate")))
    elif method == "revoke_by_stamped_headers":
        stamps = arguments["headers"]
        stamps = stamps if isinstance(stamps, Mapping) else dict(stamp.split("=", 1) for stamp in stamps)
        revocations.revoke(revocations.stamp_keys(stamps), terminate=bool(arguments.get("terminate")))
        suffix = "" if arguments.get("terminate") else ", but not terminated"
        reply = {"ok": f"headers {stamps} flagged as revoked{suffix}"}
    else:
        advice = INSTEAD.get(method, "postroom --help lists the commands that it has")
        reply = {"error": f"Postroom does not carry out Celery's control command {method}: {advice}"}
        log.error("%s", reply["error"])
    return dict.fromkeys(_nodes(app, command), reply) if "reply_to" in command else {}


def queues(app: Celery) -> list[str]:
    """Returns Postroom's names of the queues that the application names, this process has used, or the broker has."""
    candidates = {*map(celery_queue, names(app)), *current().registry.queues, *broker().queues()}
    return sorted(name for name in candidates if name.startswith(CELERY_PREFIX))


def _reports(app: Celery) -> list[ConsumerReport]:
    return [report for state in list_queues_in_broker(broker(), queues(app)).queues for report in state.reports]


def _nodes(app: Celery, command: Mapping[str, Any]) -> dict[str, Node]:
    """Returns the nodes that a command addresses."""
    by_name: defaultdict[str, list[ConsumerReport]] = defaultdict(list)
    for report in _reports(app):
        by_name["celery@" + report.consumer.rpartition(" on ")[2]].append(report)
    destination = command.get("destination")
    pattern = command.get("pattern")
    chosen = [name for name in sorted(by_name) if not destination or name in destination]
    chosen = [name for name in chosen if not pattern or match(name, pattern, command.get("matcher"))]
    return {name: Node(app, name, by_name[name], is_first=name == chosen[0]) for name in chosen}


def _revoke(app: Celery, ids: list[Any], terminate: bool) -> dict[str, str]:
    task_ids = [str(task_id) for task_id in ids if task_id]
    revocations.revoke(list(task_ids), terminate=terminate)
    for task_id in task_ids:
        if (waiting := uncommitted_task(task_id)) is not None:
            queue, body = waiting
            send_task(queue, revocations.stand_in(body), 0, joins=True)
            (current().database or broker()).cancel(queue, task_id, running=False)
    for queue in queues(app):
        relay_of_process().settle(queue, settings().publish_timeout)  # the task may still be in the outbox
    for queue, task in _delayed_tasks(list(queues(app)), task_ids):
        if task.due > STAND_IN_AFTER:
            send_task(queue, revocations.stand_in(task.message.body), 0, joins=False)
            broker().cancel(queue, task.message.id, running=False)
    running = {job.event: report.queue for report in _reports(app) for job in report.running}
    for task_id in task_ids:
        if task_id not in running:
            mark_as_revoked(app, task_id)
        elif terminate:  # its executor does this too, unless it hangs in C
            broker().cancel(running[task_id], task_id, running=True)
    return {"ok": f"tasks {task_ids} flagged as revoked"}


def _delayed_tasks(served: list[str], task_ids: list[str]) -> Iterator[tuple[str, InspectedEvent]]:
    """Yields at least the delayed ones of these tasks, each after its queue. An id that a queue does not have costs
    no request, and RabbitMQ's delayed events are read once for all queues."""
    if broker().shows_events:
        for queue in served:
            present = broker().unfinished(queue, task_ids).ids.intersection(task_ids)
            tasks = [broker().find(queue, task_id) for task_id in present]
            yield from ((queue, task) for task in tasks if task is not None)
        return
    wanted = set(task_ids)
    for queue, delayed in broker().read_small_queues(served, EventState.DELAYED, sys.maxsize).items():
        yield from ((queue, task) for task in delayed if task.message.id in wanted)
