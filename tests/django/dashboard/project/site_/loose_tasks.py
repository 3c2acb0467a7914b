"""A task with annotations that no job could have."""

from datetime import date
from typing import TYPE_CHECKING

from django.contrib.auth.models import User
from django.tasks import task

if TYPE_CHECKING:
    from decimal import Decimal


@task
def report(user: User, unknown: "Decimal", when: date | str, limit: int = None, *numbers: int):  # noqa: RUF013, UP037
    pass
