"""Runs a task's event with Celery's tracer, which calls the task and handles its result, retries and canvas."""

from celery import Celery, states
from celery.app import trace
from celery.utils.nodenames import default_nodename
from kombu.serialization import prepare_accept_content

from postroom.queues.signals import Bury, NeedsNewerCode

from .message import TaskMessage, body_of, headers_of, properties_of


class TaskRunner:
    def __init__(self, app: Celery) -> None:
        self._app = app
        self._accept = prepare_accept_content(app.conf.accept_content)
        self._hostname = default_nodename(None)

    def run(self, message: TaskMessage) -> None:
        app = self._app
        task = app.tasks.get(message.task)
        if task is None:
            raise NeedsNewerCode(f"no task {message.task} is registered")
        if task.__trace__ is None:
            trace.setup_worker_optimizations(app, self._hostname)
            task.__trace__ = trace.build_tracer(task.name, task, app.loader, self._hostname, app=app)
        request, properties = headers_of(message), properties_of(message)
        args, kwargs, canvas = body_of(message, self._accept)
        request.update(canvas, args=args, kwargs=kwargs, hostname=self._hostname, properties=properties)
        request.update(delivery_info=properties["delivery_info"], reply_to=properties.get("reply_to"))
        _, info, _, _ = task.__trace__(request["id"], args, kwargs, request)
        if info is not None and info.state == states.FAILURE:
            raise Bury(repr(info.retval)) from info.retval
