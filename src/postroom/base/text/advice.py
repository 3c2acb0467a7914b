"""Recommends an option in the form that a queue's owner can use, which depends on how the queue was declared.

All advice about an option of a running queue is worded here, and the tests follow it in each API.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from enum import StrEnum
from typing import Final

from msgspec import Struct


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


class OptionPlace(StrEnum):
    """Where an application writes the options of a queue. The values are sent in status reports."""

    JOB = "job"
    FLOW = "flow"
    STEPS = "steps"
    """On a flow, whose parallel steps inherit the options of its handler, but not its limits."""
    SHARED_QUEUE = "shared queue"
    ASSIGN_QUEUE = "assign_queue"
    QUEUE = "Queue"
    """Only on the ``Queue``, because Zulip's ``assign_queue`` takes no options."""
    TASK = "task"
    TASK_BACKEND = "task backend"
    SECOND_TASK_BACKEND = "second task backend"
    """For tasks that cannot have options. On their own backend, a limit would take every task's queue away."""


class QueueTraits(Struct, frozen=True, omit_defaults=True):
    """What decides which options a queue accepts. The strings may come from a later release.

    Attributes:
        declared_by: A ``DeclaredBy``.
        place: An ``OptionPlace``, or "" if the application cannot give the queue options.
        given: Those of ``RELEVANT_OPTIONS`` that do not have their default.
    """

    declared_by: str = ""
    place: str = ""
    given: tuple[str, ...] = ()


RELEVANT_OPTIONS: Final = ("concurrency", "processes", "max_concurrency", "thread_safe", "dedicated", "prefetch")

GIVE_UP_BY_TIME: Final = (
    "To give up after a time with a last attempt and a dead letter, declare retry_for= instead of expires="
)
"""Every declaration that takes ``expires`` also takes ``retry_for``."""

_PLACES: Final[dict[str, str]] = {
    OptionPlace.JOB: "on the job",
    OptionPlace.FLOW: "on the flow",
    OptionPlace.STEPS: "on the flow",
    OptionPlace.SHARED_QUEUE: "on the jobs of the queue",
    OptionPlace.ASSIGN_QUEUE: "in assign_queue",
    OptionPlace.TASK: "on @task",
    OptionPlace.TASK_BACKEND: "in the backend's OPTIONS in the setting TASKS",
    OptionPlace.SECOND_TASK_BACKEND: "in the OPTIONS of a second backend",
}
_SETTINGS: Final = (OptionPlace.TASK_BACKEND, OptionPlace.SECOND_TASK_BACKEND)
_FIXED_SIZES: Final = ("concurrency", "processes")


# Each of these returns a clause, or "" if the queue has no option for the purpose.


def fix_size(queue: QueueTraits) -> str:
    """Recommends a size that the worker does not change."""
    return _recommend(queue, ["concurrency" if _takes_threads(queue) else "processes"])


def fix_processes(queue: QueueTraits) -> str:
    """Recommends a number of processes that the worker does not change."""
    return _recommend(queue, ["processes"])


def raise_size(queue: QueueTraits) -> str:
    """Recommends a larger size for a queue that the worker does not size."""
    options = ["concurrency", "processes"] if _takes_threads(queue) else ["processes"]
    if queue.declared_by == DeclaredBy.BATCH_WORKER and "prefetch" not in queue.given:  # It must hold a whole batch.
        options.append("batch_size")
    return _recommend(queue, options, verb="raise")


def raise_ceiling(queue: QueueTraits) -> str:
    """Recommends that the worker may run more of the queue's jobs at a time."""
    if not _takes_ceiling(queue):
        return raise_size(queue)
    if "max_concurrency" in queue.given:
        return _recommend(queue, ["max_concurrency"], verb="raise")
    return _recommend(queue, ["max_concurrency"])


def lower_size(queue: QueueTraits) -> str:
    """Recommends that the worker runs fewer of the queue's jobs at a time."""
    options = (*_FIXED_SIZES, "max_concurrency") if _takes_ceiling(queue) else ("processes",)
    sizes = [option for option in options if option in queue.given]
    if sizes:
        return _recommend(queue, sizes, verb="lower")
    return _recommend(queue, ["max_concurrency"]) if _takes_ceiling(queue) else ""


def limit_load(queue: QueueTraits) -> str:
    """Recommends a limit that protects the service which the queue's jobs call."""
    if queue.place == OptionPlace.STEPS or queue.declared_by == DeclaredBy.BATCH_WORKER:
        return lower_size(queue)
    if queue.place in (OptionPlace.SHARED_QUEUE, OptionPlace.ASSIGN_QUEUE, OptionPlace.QUEUE):
        return "set limit= or rate= on the Queue"
    return _recommend(queue, ["limit", "rate"])


# These return sentences to append to a message, or "" if none of the queues has the option.


def own_executor(queues: Iterable[QueueTraits]) -> str:
    """Recommends that the jobs share no executor with those of other queues."""
    sentences = {_declare(queue.place, "dedicated", value=True) for queue in queues if "dedicated" not in queue.given}
    text = "".join(f". {sentence}" for sentence in sorted(sentences) if sentence)
    if text:
        text += ". If postroom deploy has printed your services, print them again, because such a job gets its own"
    return text


def own_process(queues: Iterable[QueueTraits]) -> str:
    """Recommends that each job runs alone in a process."""
    conflicts: defaultdict[str, set[str]] = defaultdict(set)
    for queue in queues:
        sentence = _declare(queue.place, "thread_safe", value=False)
        if sentence and "thread_safe" not in queue.given:
            conflicts[sentence].update(_thread_options(queue))
    text = ""
    for sentence, options in sorted(conflicts.items()):
        text += f". {sentence}, which runs each alone in a process"
        if options:
            text += f", and replace {_spell(sorted(options), 'or')} with processes="
    return text


def _recommend(queue: QueueTraits, options: Sequence[str], verb: str = "set") -> str:
    """Returns a clause that offers any one of these options, and names those that it must replace."""
    if queue.place not in _PLACES:
        return ""
    excluded: Sequence[str] = ()
    if options[0] in _FIXED_SIZES:
        excluded = ("max_concurrency",)
    elif options[0] == "max_concurrency":
        excluded = _FIXED_SIZES
    if options[0] == "processes" and not _takes_threads(queue) and queue.place == OptionPlace.SHARED_QUEUE:
        excluded = ("concurrency", *excluded)  # One job's thread_safe=False has overruled another's concurrency.
    replaced = [option for option in excluded if option in queue.given]
    if replaced:
        return f"replace {_spell(replaced, 'and')} with {_spell(options, 'or')} {_PLACES[queue.place]}"
    return f"{verb} {_spell(options, 'or')} {_PLACES[queue.place]}"


def _declare(place: str, option: str, *, value: bool) -> str:
    if place in _SETTINGS:
        return f'For Django\'s tasks, add "{option}": {value} to {_PLACES[place].removeprefix("in ")}'
    if place == OptionPlace.TASK:
        return f"For Django's tasks, set {option}={value} on @task"
    return f"Declare such jobs with {option}={value}" if place in _PLACES else ""


def _spell(options: Iterable[str], conjunction: str) -> str:
    return f" {conjunction} ".join(f"{option}=" for option in options)


def _takes_threads(queue: QueueTraits) -> bool:
    """Returns whether one process may run several of the queue's jobs at a time."""
    return "thread_safe" not in queue.given and queue.declared_by != DeclaredBy.BATCH_WORKER


def _takes_ceiling(queue: QueueTraits) -> bool:
    """Returns whether the queue accepts ``max_concurrency``. A handler of ``assign_queue`` grows only by threads."""
    return queue.place != OptionPlace.ASSIGN_QUEUE or _takes_threads(queue)


def _thread_options(queue: QueueTraits) -> list[str]:
    """Returns the given options that ``thread_safe=False`` rules out."""
    options = ["concurrency", "max_concurrency"] if queue.place == OptionPlace.ASSIGN_QUEUE else ["concurrency"]
    return [option for option in options if option in queue.given]
