"""``find_jobs``: the search of ``search.py`` for applications, by a job and its arguments."""

import logging
from collections.abc import Collection, Iterator, Mapping
from typing import Any, Final, Literal, get_args

from msgspec import Struct

from postroom.base.formatting import pluralize
from postroom.base.system.durations import DURATION_FORMS, Duration, in_seconds
from postroom.base.system.threads import refuse_on_a_loop
from postroom.base.wire.states import EventState, Phase
from postroom.core.queues import registry
from postroom.core.queues.queue import QueueLike, Route
from postroom.core.relay.sources import publish_unrelayed, relayed_sources
from postroom.core.runtime import runtime
from postroom.core.runtime.tenant import current_tenant
from postroom.errors import PostroomError

from .find_arguments import ArgumentFilter
from .hits import SearchHit
from .query import SearchQuery
from .search import search_events
from .search_gaps import outbox_gaps
from .state_filter import FLOWS, history_states, places_for_state
from .words import hit_phase

log = logging.getLogger("postroom")

JobState = Literal["delayed", "ready", "running", "waiting", "dead"]
JOB_STATES: Final[tuple[JobState, ...]] = get_args(JobState)
JobStateOrPhase = Literal[JobState, "scheduled", "retrying", "sleeping", "prefetched"]
_ACCEPTED_STATES: Final = get_args(JobStateOrPhase)

_STATES_OF_EVENTS: Final[dict[str, JobState]] = {state: state for state in JOB_STATES}
_STATES_OF_FLOWS: Final[dict[str, JobState]] = {**_STATES_OF_EVENTS, "sleeping": "delayed"}


class FoundJob(Struct, frozen=True):
    """A job or a flow that ``find_jobs`` has found.

    Attributes:
        id: The id that ``enqueue`` has returned.
        queue: The name of its queue.
        name: The name of its job if the queue is shared, or else the one that it was enqueued with, if any.
        state: ``delayed``, ``ready``, ``running``, ``waiting`` or ``dead``, like the ``state`` of a ``JobStatus``.
        arguments: Its arguments by name, or the payload of a ``Queue``, as JSON data with secrets masked. None if
            they cannot be read.
        tenant: Its tenant's name or schema, or ``name/schema`` if it has both. It is empty if there is no tenant.
    """

    id: str
    queue: str
    name: str
    state: JobState
    arguments: Any
    tenant: str = ""


class FoundJobs(Struct, frozen=True):
    """The result of ``find_jobs``. Iterating over it gives each ``FoundJob``.

    It is true if a job was found, and false if there is none. If an incomplete search has found nothing, the answer
    is unknown, so testing its truth raises PostroomError.

    Attributes:
        jobs: The jobs that were found, in no particular order.
        gaps: A sentence for each part that was not searched.
    """

    jobs: list[FoundJob]
    gaps: list[str]

    @property
    def is_complete(self) -> bool:
        """Whether everything was searched. Otherwise more jobs may match."""
        return not self.gaps

    def __iter__(self) -> Iterator[FoundJob]:
        return iter(self.jobs)

    def __len__(self) -> int:
        return len(self.jobs)

    def __bool__(self) -> bool:
        if self.gaps and not self.jobs:
            raise PostroomError(
                f"find_jobs cannot tell whether such a job exists, so check is_complete first. {' '.join(self.gaps)}"
            )
        return bool(self.jobs)


def find_jobs(
    queue: QueueLike,
    arguments: Mapping[str, Any] | None = None,
    *,
    states: JobStateOrPhase | Collection[JobStateOrPhase] = JOB_STATES,
    limit: int = 1000,
    timeout: Duration = 10.0,
) -> FoundJobs:
    """Returns ``FoundJobs`` with the jobs or flows that have these arguments, and that are unfinished or dead.

    It reads the whole queue, and changes nothing. It is no snapshot: a job that changes its state meanwhile can be
    missed. Jobs of uncommitted transactions are not found, and a tenant does not find those of another. An incomplete
    search is logged as a warning.

    Args:
        queue: A job, a flow, a ``Queue`` or a name. For a job on a shared queue, only its own calls are found.
        arguments: The values that arguments, or fields of the payload, must be equal to: ``{"customer": 7}``.
            ``"order.customer"`` names a field of an argument. An argument that a call has left out has its default.
        states: One or several of ``scheduled``, ``ready``, ``prefetched``, ``running``, ``retrying``, ``sleeping``,
            ``waiting`` and ``dead``. ``ready`` includes prefetched jobs, and ``delayed`` stands for scheduled,
            retrying and sleeping. Default: all.
        limit: The most jobs to return. If more match, the search is incomplete.
        timeout: The time after which the search stops, and is incomplete.

    Raises:
        UnknownQueue: No queue has this name.
        BrokerError: The broker is unavailable.
        PostroomError: The job has no such argument or field, a value is a secret or does not fit its annotation, an
            option is invalid, or the call would block a running event loop.
    """
    refuse_on_a_loop("find_jobs", "afind_jobs")
    return _JobFinder(registry.find_route(queue), arguments, states, limit, timeout).find()


async def afind_jobs(
    queue: QueueLike,
    arguments: Mapping[str, Any] | None = None,
    *,
    states: JobStateOrPhase | Collection[JobStateOrPhase] = JOB_STATES,
    limit: int = 1000,
    timeout: Duration = 10.0,
) -> FoundJobs:
    """Finds jobs like ``find_jobs``, from async code."""
    finder = _JobFinder(registry.find_route(queue), arguments, states, limit, timeout)
    return await runtime.current().workers.call_in_thread(finder.find)


class _JobFinder:
    """One call of ``find_jobs``. Raises PostroomError for an invalid option."""

    def __init__(
        self,
        queue: Route[Any],
        arguments: Mapping[str, Any] | None,
        states: str | Collection[str],
        limit: int,
        timeout: Duration,
    ) -> None:
        self._queue = queue
        self._error_prefix = f"find_jobs({queue.job or queue.name!r})"
        self._filter = ArgumentFilter(self._error_prefix, queue, {} if arguments is None else arguments)
        self._states = {states} if isinstance(states, str) else set(states)
        self._limit = limit
        self._tenant = current_tenant()
        self._jobs: dict[str, FoundJob] = {}
        self._undecided_ids: set[str] = set()
        self._held_ids: set[str] = set()
        self._has_more = False
        if not self._states or not self._states.issubset(_ACCEPTED_STATES):
            advice = f"give some of {', '.join(_ACCEPTED_STATES)}"
            if history_states(self._states):
                advice += ". Only the history has what has ended: use postroom search --state"
            raise PostroomError(f"{self._error_prefix}: states is {states!r}; {advice}")
        if not isinstance(limit, int) or limit < 1:
            raise PostroomError(f"{self._error_prefix}: limit is {limit!r}; give a whole number from 1")
        seconds = in_seconds(timeout)
        if seconds is None or not seconds > 0:
            raise PostroomError(f"{self._error_prefix}: timeout is {timeout!r}; give {DURATION_FORMS}, more than 0")
        self._seconds = seconds

    def find(self) -> FoundJobs:
        # The outbox comes first, because a job moves from there to the broker.
        gaps = self._outbox_gaps()
        queue = self._queue.name
        query = SearchQuery(
            queue=queue, queues=(queue,), name=self._queue.job, states=self._searched_states(), strict_deadline=True
        )
        gaps += search_events(runtime.broker(), query, 0, self._seconds, self._collect).gaps
        if self._undecided_ids:
            jobs = pluralize(len(self._undecided_ids), "job")
            gaps.append(f"The arguments of {jobs} could not be compared, because they are secret or unreadable.")
        if self._held_ids:
            gaps.append(
                f"Workers that have not answered hold {pluralize(len(self._held_ids), 'job')}, which may be ready."
            )
        if self._has_more:
            gaps.append(f"More jobs match than the limit of {self._limit:,}.")
        if gaps:
            log.warning("%s is incomplete. %s", self._error_prefix, " ".join(gaps))
        return FoundJobs(list(self._jobs.values()), gaps)

    def _outbox_gaps(self) -> list[str]:
        publish_unrelayed()
        if self._states == {Phase.DEAD} or not relayed_sources():
            return []
        return outbox_gaps(self._queue.name)

    def _searched_states(self) -> tuple[str, ...]:
        """Returns the states of ``SearchQuery`` in which the wanted jobs may be."""
        if self._filter.is_flow:  # Only its events and its stored state together tell a flow's state.
            return (EventState.DELAYED, EventState.READY, EventState.RUNNING, EventState.DEAD, FLOWS)
        places: set[str] = set()
        for state in self._states:
            if state != Phase.WAITING:  # Only flows and their timers wait.
                places.update(places_for_state(state))
        places.discard(FLOWS)
        places_of_held_jobs = {EventState.READY, EventState.RUNNING}
        if places & places_of_held_jobs:
            places |= places_of_held_jobs
        return tuple(places)

    def _collect(self, hit: SearchHit) -> bool:
        """Keeps a hit if it is wanted. Returns False, so that the search does not keep it too."""
        state = _job_state(hit)
        if hit.timer_of or state is None or not self._tenant.may_list(hit.tenant):
            return False
        if state in self._states or hit_phase(hit) in self._states:
            self._add_if_matching(hit, state)
        elif self._states & {Phase.READY, Phase.PREFETCHED}:
            may_be_prefetched = hit.state == EventState.RUNNING and not hit.host  # No worker has said that it runs.
            if may_be_prefetched and self._filter.matches(hit) is not False:
                self._held_ids.add(hit.id)
        return False

    def _add_if_matching(self, hit: SearchHit, state: JobState) -> None:
        matches = self._filter.matches(hit)
        if matches is None:
            self._undecided_ids.add(hit.id)
        if not matches:
            return
        if hit.id not in self._jobs and len(self._jobs) >= self._limit:
            self._has_more = True
        else:
            arguments = self._filter.stored_arguments(hit)
            self._jobs[hit.id] = FoundJob(hit.id, hit.queue, hit.name, state, arguments, hit.tenant)


def _job_state(hit: SearchHit) -> JobState | None:
    """Returns the ``FoundJob.state`` of a hit, or None if it has ended."""
    if hit.state == FLOWS:
        return _STATES_OF_FLOWS.get(hit.detail)
    return _STATES_OF_EVENTS.get(hit.state)
