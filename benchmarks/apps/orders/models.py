"""The row that a job changes, and what the jobs do on every system."""

import os
import time

from django.db import models
from django.utils import timezone

from testbed.apps.record import record


class Order(models.Model):
    runs = models.IntegerField(default=0)
    done = models.DateTimeField(null=True)


class Record(models.Model):
    """What a reference loop stores about a job. The index is what deleting old records would need."""

    status = models.TextField()
    at = models.DateTimeField(auto_now_add=True, db_index=True)


def work(pk: int) -> None:
    """Reads a row and saves it."""
    order = Order.objects.get(pk=pk)
    order.runs += 1
    order.done = timezone.now()
    order.save()


def occupy(pk: int) -> None:
    """Records its process, and keeps it busy so that the next job goes to another one. Uses the database unless
    ``pk`` is 0."""
    if pk:
        work(pk)
    time.sleep(0.1)
    record(str(os.getpid()), "processes")
