"""The request that the receivers of ``task_received`` get."""

from collections.abc import Collection
from typing import Any

from celery import Task
from celery.worker.request import Request

from .message import TaskMessage, envelope_of


class ReceivedRequest(Request):  # type: ignore[misc]
    """Celery's ``Request``, made of one of Postroom's messages."""

    def __init__(
        self, task: Task, request: dict[str, Any], message: TaskMessage, accept: Collection[str] | None
    ) -> None:
        envelope = envelope_of(message, accept)
        envelope.delivery_info = request["delivery_info"]
        super().__init__(envelope, app=task.app, task=task, hostname=request["hostname"], headers=request)
