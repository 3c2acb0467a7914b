"""One run of ``postroom erase``, as the extensions see it."""

import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from enum import Enum, auto
from typing import Any

import msgspec

from postroom.base.databases.tables import MissingTables
from postroom.base.text.matching import Value
from postroom.base.wire import headers as h
from postroom.base.wire.codec import BadBody, parse
from postroom.base.wire.message import Message
from postroom.base.wire.searched_fields import in_message
from postroom.brokers.base import Broker
from postroom.errors import PostroomError

from .found_jobs import FoundJobs, JobKey, has_tasks, job_key


class Stage(Enum):
    """The passes over the stores. An item with the value is the only way to its job, so it is deleted last. An
    erasure that was interrupted can then be repeated."""

    FIND = auto()
    """Notes the jobs that have the value anywhere, and deletes nothing."""
    RELATED = auto()
    """Deletes those items of these jobs that lack the value."""
    ALL = auto()
    """Deletes the rest. A dry run counts everything here."""


class Erasure:
    """Collects what each store has found of ``value``. Without ``delete``, the stores only count.

    ``callers`` has the queue and id of the running events that have asked for the erasure, and of the flows that wait
    for them. They are left alone, because they must go on to their end. ``parameters_of`` takes a queue and a task's
    name, and returns the names of the positional arguments, as far as they are known."""

    def __init__(
        self,
        broker: Broker,
        value: Value,
        delete: bool,
        callers: frozenset[tuple[str, str]],
        parameters_of: Callable[[str, str], Sequence[str]],
    ) -> None:
        self.callers = callers
        self.broker = broker
        self.value = value
        self.delete = delete
        self.began = time.time()
        self.stage = Stage.ALL
        self.jobs = FoundJobs()
        self.counts: Counter[str] = Counter()
        """How many items each place has, or how many were erased there."""
        self.left: list[str] = []
        """A sentence for each place that may still have the value."""
        self.has_failed = False
        """Whether a store that may have data of the jobs could not be reached."""
        self.kept: defaultdict[str, set[str]] = defaultdict(set)
        """The ids of the matching events, by queue, that ``Extension.cancel`` has left for ``erase``."""
        self.cancelled: set[JobKey] = set()
        """The waiting jobs that this erasure has cancelled."""
        self.started: set[tuple[str, str]] = set()
        """The queues and ids of the jobs that it could not cancel, because they were running."""
        self.unnamed: dict[JobKey, str] = {}
        """The tasks that have the value in a positional argument whose name is not known, with their names."""
        self.parameters_of = parameters_of
        self._caller_keys = {job_key(queue, event_id) for queue, event_id in callers}
        self._positional_value = Value(f"args={value.plain}")

    @contextmanager
    def place(self, name: str) -> Iterator[None]:
        """Catches a PostroomError from the work on the store ``name``, and reports it in ``left``, so that the
        erasure goes on."""
        try:
            yield
        except PostroomError as error:
            self.left.append(f"{name} could not be searched to the end: {error}")
            self.has_failed |= not isinstance(error, MissingTables)

    def selects(self, queue: str, event_id: str, moment: float, *, has_value: bool) -> bool:
        """Returns whether this stage erases an item of the job that had this id at ``moment``. If the item has the
        value, its job is noted as found."""
        key = job_key(queue, event_id)
        if not has_value:
            return self.jobs.has(key, moment)
        if key not in self._caller_keys:
            self.jobs.add(key, moment)
        return self.stage is not Stage.RELATED

    def in_event(self, queue: str, message: Message) -> bool:
        """Returns whether an event has the value."""
        if self.in_call(queue, message.id, h.name_of(message.headers), message.body):
            return True
        return in_message(self.value, message)

    def in_call(self, queue: str, event_id: str, task: str, body: bytes) -> bool:
        """Returns whether a payload has the value, also in an argument that it stores without a name. It notes the
        job in ``jobs.dedicated`` or ``unnamed``, where that applies."""
        has_value = self.value.in_json(body)
        may_lack_name = bool(self.value.path) and self.value.clue.encode() in body.lower()
        if not has_value and not may_lack_name:
            return False
        try:
            payload = parse(body)
        except BadBody:
            return has_value
        key = job_key(queue, event_id)
        if has_value:
            arguments = payload
        elif not has_tasks(queue):  # A flow's only argument is its payload.
            arguments = dict.fromkeys(self.parameters_of(queue, ""), payload)
        elif isinstance(payload, dict) and isinstance(payload.get("args"), list):
            names = self.parameters_of(queue, task)
            if self.is_positional(payload["args"][len(names) :]):
                self.unnamed[key] = task
            arguments = dict(zip(names, payload["args"], strict=False))
        else:
            return False
        if self.value.in_json(msgspec.json.encode(_without_lists(arguments))):
            self.jobs.dedicated.add(key)
        return has_value or self.value.in_json(msgspec.json.encode(arguments))

    def is_positional(self, arguments: Sequence[object]) -> bool:
        """Returns whether one of these arguments is the value, whatever its name is."""
        return self._positional_value.in_json(msgspec.json.encode({"args": arguments}))


def _without_lists(data: Any) -> Any:
    """Returns JSON data without its lists of several items, which may name several customers."""
    if isinstance(data, dict):
        return {name: _without_lists(item) for name, item in data.items()}
    if isinstance(data, list) and len(data) > 1:
        return None
    return data
