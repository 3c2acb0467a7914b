"""The work that reaches Postroom through the interfaces of Django and Celery."""

import time
from collections.abc import Sequence
from typing import Any

from django.core.mail import EmailMessage
from django.core.mail.backends.base import BaseEmailBackend
from django.tasks import task

from . import RELEASE, note


@task
def django_task(effect: str) -> str:
    note(effect)
    return f"result of {effect}"


if RELEASE >= 8:

    @task(backend="separate")
    def separate_task(effect: str) -> None:
        note(effect)


if RELEASE >= 3:
    from celery import Celery

    celery = Celery("formats", broker="postroom://", backend="postroom://")

    @celery.task
    def celery_task(effect: str) -> str:
        note(effect)
        return f"result of {effect}"

    @celery.task(queue="orphans")
    def hang() -> None:
        note("start of the orphan")
        time.sleep(3600)


def receive(group: object, mail: Any) -> None:
    note(mail.subject)


class NotingBackend(BaseEmailBackend):
    def send_messages(self, email_messages: Sequence[EmailMessage]) -> int:
        for message in email_messages:
            note(str(message.subject))
        return len(email_messages)
