"""Finds the jobs of an erasure in the history, and the jobs and flows that were their steps.

The history also knows the jobs that a job has merely enqueued. They are not followed, because a job that concerns one
customer may enqueue those of others.
"""

from collections import defaultdict
from collections.abc import Iterator

import msgspec

from postroom.base.formatting import pluralize
from postroom.base.wire.flow_queues import QueueRole, steps_queue
from postroom.base.wire.states import Outcome
from postroom.base.wire.step_key import ID_PREFIX
from postroom.core.history.attempt import RecordedAttempt
from postroom.core.history.store import store_of
from postroom.core.queues.roles import role_of
from postroom.core.runtime.erasure import Erasure
from postroom.core.runtime.found_jobs import JobKey, has_tasks, job_key
from postroom.extensions.results.results import find_results

from .contents import in_attempt


class HistorySearch:
    """Adds the jobs that the history leads to to ``Erasure.jobs``. Its methods raise BrokerError."""

    def __init__(self, erasure: Erasure) -> None:
        self._erasure = erasure
        self._jobs = erasure.jobs
        self._value = erasure.value
        self._store = store_of(erasure.broker)
        self._skipped_steps: dict[JobKey, list[RecordedAttempt]] = {}
        self._parents: dict[JobKey, float] = {}

    def find_jobs(self) -> None:
        """Reads the attempts with details, and then those of the found jobs, once for each level of child flows."""
        for attempt in self._store.scan_details(self._value.plain):
            self.selects(attempt)
        keys = self._jobs.all_keys()
        while keys:
            keys = self._add_steps_of(keys)

    def selects(self, attempt: RecordedAttempt) -> bool:
        """Returns whether the current stage erases the details of this attempt."""
        has_value = self._has_value(attempt)
        if (
            not has_value
            and attempt.final == Outcome.CANCELLED
            and attempt.seconds is None
            and not (attempt.fields or attempt.payload)
        ):
            return False  # This only says that a waiting job was cancelled.
        if not has_value and attempt.is_letter_drop and not attempt.tenant:
            return False
        return self._erasure.selects(attempt.queue, attempt.id, attempt.published, has_value=has_value)

    def _has_value(self, attempt: RecordedAttempt) -> bool:
        return self._in_call(attempt) or in_attempt(self._value, attempt)

    def _in_call(self, attempt: RecordedAttempt) -> bool:
        """Returns whether the value is the attempt's id, or is among its arguments."""
        if attempt.id == self._value.text:
            self._jobs.dedicated.add(job_key(attempt.queue, attempt.id))
            return True
        for path, texts in attempt.fields.items():
            if len(texts) == 1 and self._value.in_field(path, texts[0]):
                self._jobs.dedicated.add(job_key(attempt.queue, attempt.id))
        if self._erasure.in_call(attempt.queue, attempt.id, attempt.name, attempt.payload or b""):
            return True
        # The headers are kept only with a whole payload, which has said all about the arguments.
        return attempt.headers is None and self._in_positional_ids(attempt)

    def _in_positional_ids(self, attempt: RecordedAttempt) -> bool:
        """Returns whether the value is among the ids that the history keeps of a task's positional arguments. It
        leaves out other arguments, so the ids have known positions only if there is one for each parameter."""
        ids = attempt.fields.get("args", [])
        if not self._value.path or not has_tasks(attempt.queue) or not self._erasure.is_positional(ids):
            return False
        parameters = self._erasure.parameters_of(attempt.queue, attempt.name)
        names = [name for name in parameters if f"kwargs.{name}" not in attempt.fields]
        if len(ids) == len(names):
            return self._value.in_json(msgspec.json.encode(dict(zip(names, ids, strict=True))))
        may_have_name = any(self._value.in_field(name, self._value.plain) for name in names)
        if may_have_name or len(ids) > len(names):
            self._erasure.unnamed[job_key(attempt.queue, attempt.id)] = attempt.name
        return False

    def _add_steps_of(self, keys: set[JobKey]) -> set[JobKey]:
        """Adds the steps of these jobs, and returns the keys of those about which that is news."""
        steps_by_flow: defaultdict[JobKey, list[RecordedAttempt]] = defaultdict(list)
        for attempt in self._store.scan_families({event_id for _, event_id in keys}):
            key = job_key(attempt.queue, attempt.id)
            if not _may_be_duplicate(attempt) or self._has_value(attempt):
                self._jobs.note_publish(key, attempt.published)
            if not attempt.id.startswith(ID_PREFIX) or not attempt.parent_id:
                continue
            parent = job_key(attempt.parent_queue, attempt.parent_id)
            if parent in keys:
                steps_by_flow[parent].append(attempt)
            if key in keys:
                self._parents[attempt.parent_queue, attempt.parent_id] = attempt.published
        return {key for flow, steps in steps_by_flow.items() for key in self._add_steps(flow, steps)}

    def _add_steps(self, flow: JobKey, attempts: list[RecordedAttempt]) -> Iterator[JobKey]:
        """Adds a flow's steps, and yields the keys that are new or have become dedicated. If the flow may work for
        many customers, its several steps in one queue may each be for another, so they are skipped."""
        jobs = self._jobs
        attempts = [attempt for attempt in attempts if jobs.has(flow, attempt.published)]
        ids_by_queue = defaultdict(set)
        for attempt in attempts:
            ids_by_queue[attempt.queue].add(attempt.id)
        is_dedicated = flow in jobs.dedicated
        self._skipped_steps[flow] = []
        for attempt in attempts:
            key = job_key(attempt.queue, attempt.id)
            if not is_dedicated and len(ids_by_queue[attempt.queue]) > 1:
                self._skipped_steps[flow].append(attempt)
                continue
            is_news = not jobs.has(key, attempt.published) or (is_dedicated and key not in jobs.dedicated)
            jobs.add(key, attempt.published)
            if is_dedicated:
                jobs.dedicated.add(key)
            if is_news:
                yield key

    def describe_missed_parts(self) -> Iterator[str]:
        """Yields a sentence for each flow that may keep data of a found job, or whose steps may."""
        for (queue, flow_id), attempts in self._skipped_steps.items():
            ids = {attempt.id for attempt in attempts if self._may_keep_data(attempt)}
            if ids:
                yield (
                    f"The flow {flow_id} of {queue} may work for others too, so Postroom has kept the data of "
                    f"{pluralize(len(ids), 'step')} without the value. To erase that too, erase the flow's id."
                )
        for (queue, flow_id), moment in self._parents.items():
            if self._jobs.has(job_key(queue, flow_id), moment) or (queue, flow_id) in self._erasure.callers:
                continue
            results = find_results(self._erasure.broker, queue)
            if results is not None and results.one(flow_id) is not None:
                yield (
                    f"The flow {flow_id} of {queue} does not contain the value, but may keep the result and the "
                    "output of a step that does. If the flow works for nobody else, erase its id."
                )

    def _may_keep_data(self, step: RecordedAttempt) -> bool:
        """Returns whether a step was not found, and may have data outside the rows of its flow."""
        if self._jobs.has(job_key(step.queue, step.id), step.published):
            return False
        has_details = bool(step.fields or step.payload or step.log or step.error)
        return has_details or step.queue != steps_queue(step.parent_queue)


def _may_be_duplicate(attempt: RecordedAttempt) -> bool:
    """Returns whether an attempt may have skipped its event, which has then not taken over the id."""
    if attempt.final_outcome is Outcome.DROPPED:
        return True
    return role_of(attempt.queue) is QueueRole.FLOW and not (attempt.step or attempt.ending or attempt.error)
