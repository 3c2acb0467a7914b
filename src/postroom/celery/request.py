"""The request that the receivers of ``task_received`` get."""

from collections.abc import Collection
from typing import Any

from celery import Task
from celery.app.task import Context
from celery.worker.request import Request

from .message import TaskMessage, envelope_of


class ReceivedRequest(Request):  # type: ignore[misc]
    """Celery's ``Request``. It also has the other attributes of a ``Context``, such as ``retries``, ``get`` and
    custom headers, because receivers that were written for Postroom 0.9 read them."""

    _fallback: Context | None = None

    def __init__(
        self, task: Task, request: dict[str, Any], message: TaskMessage, accept: Collection[str] | None
    ) -> None:
        envelope = envelope_of(message, accept)
        envelope.delivery_info = request["delivery_info"]
        super().__init__(envelope, app=task.app, task=task, hostname=request["hostname"], headers=request)
        self._fallback = Context(self.request_dict, name=task.name, task_name=task.name)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._fallback, name)
