"""Erases stored task results, and finds those that have expired."""

from collections.abc import Iterator
from typing import Any, Final

from django.db.models import QuerySet
from django.utils import timezone

from postroom.django.toolkit import on_primary
from postroom.extend import DJANGO_TASKS, Erasure

from .models import StoredResult

BATCH_SIZE: Final = 500  # Databases limit the number of parameters in a statement.


def erase_results(erasure: Erasure) -> int:
    """Returns the number of results that the erasure selects, and deletes them unless it only counts. These are the
    results whose arguments, return value or errors have the value, and those of the tasks that were found."""
    rows = on_primary(StoredResult._default_manager)
    ids = {task_id for queue, task_id in erasure.jobs.all_keys() if queue == DJANGO_TASKS}
    candidates = rows.filter(data__icontains=erasure.value.clue).values_list("pk", "task", "data")
    for task_id, task, data in candidates.iterator(100):
        if not erasure.in_call(DJANGO_TASKS, task_id, task, data.encode(errors="replace")):
            continue
        if erasure.selects(DJANGO_TASKS, task_id, 0.0, has_value=True):
            ids.add(task_id)
        else:
            ids.discard(task_id)
    count = 0
    sorted_ids = sorted(ids)
    for first in range(0, len(ids), BATCH_SIZE):
        batch = rows.filter(pk__in=sorted_ids[first : first + BATCH_SIZE])
        batch_count = batch.count()
        count += batch_count
        if batch_count and erasure.delete:
            batch.delete()
    return count


def expired() -> Iterator[QuerySet[Any]]:
    """Yields the results that have expired."""
    yield StoredResult._default_manager.filter(expires_at__lt=timezone.now())
