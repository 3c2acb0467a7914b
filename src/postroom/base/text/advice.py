"""Recommends an option in the form that a queue's owner can use, which depends on how the queue was declared."""

from collections.abc import Iterable
from enum import StrEnum
from typing import Final


class DeclaredBy(StrEnum):
    """What has declared a queue's handler. The values are sent in status reports."""

    JOB = "job"
    SHARED_QUEUE = "shared queue"
    ASSIGN_QUEUE = "assign_queue"
    BATCH_WORKER = "batch worker"
    DJANGO_TASKS = "django tasks"
    CELERY = "celery"
    POSTROOM = "postroom"
    """A bundled app or an internal queue, whose options the application cannot change."""

    @property
    def is_job(self) -> bool:
        """Whether the handler runs jobs, flows or Django's tasks, which may run beside themselves by default."""
        return self in (DeclaredBy.JOB, DeclaredBy.SHARED_QUEUE, DeclaredBy.DJANGO_TASKS)


TASK_OPTIONS: Final = "the backend's OPTIONS in the setting TASKS"

_DECORATED: Final = (DeclaredBy.JOB, DeclaredBy.SHARED_QUEUE, DeclaredBy.ASSIGN_QUEUE, DeclaredBy.BATCH_WORKER)

OWN_EXECUTOR: Final = {
    **dict.fromkeys(_DECORATED, "Declare such jobs with dedicated=True"),
    DeclaredBy.DJANGO_TASKS: f'For Django\'s tasks, add "dedicated": True to {TASK_OPTIONS}',
}
OWN_PROCESS: Final = {
    **dict.fromkeys(_DECORATED, "Declare such jobs with thread_safe=False, which runs each alone in a process"),
    DeclaredBy.DJANGO_TASKS: f'For Django\'s tasks, add "thread_safe": False to {TASK_OPTIONS}',
}


def advise(remedies: dict[DeclaredBy, str], kinds: Iterable[DeclaredBy]) -> str:
    """Returns the remedies that apply to these kinds of queues, as sentences to append to a message. Returns an empty
    string if none applies."""
    sentences = {remedies[kind] for kind in kinds if kind in remedies}
    return "".join(f". {sentence}" for sentence in sorted(sentences))
