"""Reads the stored calls, flows and schedules, and tries this code on each."""

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from typing import Final

from postroom.base import exception_text
from postroom.base.formatting import format_names
from postroom.base.policy.checks import Level
from postroom.base.problem import with_cause
from postroom.base.wire import headers as h
from postroom.base.wire.flow_queues import QueueRole
from postroom.base.wire.message import Message
from postroom.base.wire.reserved_names import BEAT_PREFIX, SCHEDULES
from postroom.base.wire.states import EventState
from postroom.brokers.base import Broker
from postroom.core.queues import registry
from postroom.core.queues.former_names import Address
from postroom.core.queues.ownership import split_claimed_queues
from postroom.core.queues.project import packages
from postroom.core.queues.roles import has_flows, role_of
from postroom.core.runtime.extension import Extension, ScheduledCall
from postroom.core.runtime.runtime import current
from postroom.errors import PostroomError, UnknownQueue
from postroom.extensions.flows.record import stored_in
from postroom.extensions.flows.rehearsal import names_in_checkpoints
from postroom.extensions.results.flow_rows import FlowRows
from postroom.extensions.results.results import find_results, require_results
from postroom.extensions.results.states import NOT_ENDED, FlowState
from postroom.operate.events.hits import SearchHit
from postroom.operate.events.query import SearchQuery
from postroom.operate.events.search import search_events
from postroom.operate.events.search_gaps import outbox_gaps
from postroom.operate.queue_names import known_queues, require_queues

from .calls import CallTrial
from .flows import FlowTrial
from .report import Fault, Forecast, FormerName, Obstacle, Work

PROGRESS_STEP: Final = 200
"""Progress is reported after so many pieces of work."""

_STATES: Final = (EventState.READY, EventState.DELAYED, EventState.RUNNING, EventState.DEAD)


def forecast_deploy(broker: Broker, names: Sequence[str], progress: Callable[[int], None]) -> Forecast:
    """Tries the imported application on the work of the queues or groups with these names, or of all. ``progress``
    gets the number of pieces so far. Raises PostroomError."""
    registry.read_annotations()
    return _StoredWork(broker, names, progress).forecast()


class _StoredWork:
    def __init__(self, broker: Broker, names: Sequence[str], progress: Callable[[int], None]) -> None:
        self._broker = broker
        self._progress = progress
        self._forecast = Forecast()
        self._is_everything = not names
        served_queues, foreign_queues = split_claimed_queues(broker, packages())
        self._calls = CallTrial(served_queues)
        self._former_addresses: dict[Address, Counter[str]] = {
            address: Counter() for address in current().registry.successors
        }
        # RabbitMQ may not list the queue of a deleted job, but the workers have recorded its name.
        queues = {*known_queues(broker), *served_queues, *(address.queue for address in self._former_addresses)}
        self._flow_queues = {queue for queue in queues if has_flows(queue, queues)}
        if names:
            queues = {queue for name in names for queue in require_queues(broker, name)}
        self._queues = sorted(filter(self._has_calls, queues - foreign_queues))
        for extension in current().extensions.select(Extension.declare):  # A worker serves any queue of Celery's.
            for queue in self._queues:
                extension.declare(queue)

    def _has_calls(self, queue: str) -> bool:
        """Returns whether a queue has calls of this application's code."""
        is_internal = queue == SCHEDULES or queue.startswith(BEAT_PREFIX) or role_of(queue) is QueueRole.SIGNALS
        return not is_internal and not self._calls.is_for_another_program(queue)

    def forecast(self) -> Forecast:
        if self._queues:
            self._try_calls()
        for queue in sorted(self._flow_queues.intersection(self._queues)):
            self._read(f"The flows of {queue}", self._try_flows, queue)
        for store in current().extensions.select(Extension.scheduled_calls):
            self._read("The stored schedules", self._try_schedules, store)
        if self._is_everything:
            self._read("The results under former names", self._judge_former_names)
        return self._forecast

    def _read[**P](self, subject: str, read: Callable[P, None], *args: P.args, **kwargs: P.kwargs) -> None:
        try:
            read(*args, **kwargs)
        except Exception as error:  # noqa: BLE001 - the application's database raises its driver's errors
            cause = str(error) if isinstance(error, PostroomError) else exception_text.sentence(error)
            self._forecast.add_gap(Level.UNKNOWN, with_cause(f"{subject} cannot be read.", cause))

    def _add(self, work: Work, example: str, obstacle: Obstacle | None) -> None:
        self._forecast.add(work, example, obstacle)
        if (total := self._forecast.checked.total()) % PROGRESS_STEP == 0:
            self._progress(total)

    def _note_use(self, work: Work, *addresses: Address) -> None:
        for address in self._former_addresses.keys() & addresses:
            self._former_addresses[address][work.value] += 1

    # Calls

    def _try_calls(self) -> None:
        query = SearchQuery(states=_STATES, queues=tuple(self._queues), tells_running=False)
        result = search_events(self._broker, query, limit=0, seconds=math.inf, keep=self._try_call)
        # A database shows every event, so a gap there is an error.
        level = Level.UNKNOWN if self._broker.shows_events else Level.WARNING
        for gap in result.gaps:
            self._forecast.add_gap(level, gap)
        for gap in outbox_gaps():
            self._forecast.add_gap(Level.WARNING, gap)
        if overdue := sorted(self._broker.without_queue().keys() & self._queues):
            self._forecast.add_gap(
                Level.WARNING, f"Jobs of {format_names(overdue)} were not read, because their queue does not exist."
            )

    def _try_call(self, hit: SearchHit) -> bool:
        """Returns False, so that the search keeps nothing."""
        is_wake_up = h.RUNNER in hit.headers and hit.queue in self._flow_queues
        if hit.body is None or is_wake_up:
            return False
        obstacle = self._calls.find_obstacle(hit.queue, Message(hit.id, hit.body, hit.headers, hit.published or 0.0))
        if obstacle is not None and self._is_unfinished_flow(hit):
            return False  # It is reported as a flow.
        work = Work.DEAD_LETTER if hit.state == EventState.DEAD else Work.CALL
        self._note_use(work, Address(hit.queue), Address(hit.queue, hit.name))
        self._add(work, hit.id, obstacle)
        return False

    def _is_unfinished_flow(self, hit: SearchHit) -> bool:
        results = find_results(self._broker, hit.queue) if hit.queue in self._flow_queues else None
        row = None if results is None else results.one(hit.id)
        return row is not None and row.state in NOT_ENDED

    # Flows

    def _try_flows(self, queue: str) -> None:
        results = FlowRows.of(require_results(self._broker, queue))
        trial = FlowTrial(queue, self._calls)
        for flow in results.scan_unfinished_ids():
            rows = results.read_rows(flow)  # One statement reads them, so a running flow is seen at one moment.
            own_row = next((row for row in rows if not row.step), None)
            if own_row is None or own_row.state not in NOT_ENDED:
                continue
            stored = stored_in(own_row)
            work = Work.DEAD_FLOW if stored.state is FlowState.DEAD else Work.FLOW
            if self._former_addresses:
                names = names_in_checkpoints(rows)
                called = [each for each in self._former_addresses if (each.job or each.queue) in names]
                self._note_use(work, Address(queue), *called)
            self._add(work, flow, trial.find_obstacle(stored, rows))

    # Schedules

    def _try_schedules(self, store: Extension) -> None:
        queues = set(self._queues)
        for call in store.scheduled_calls():
            try:
                queue = registry.find_route(call.job).name
            except UnknownQueue:
                queue = ""
            if not self._is_everything and queues.isdisjoint((queue, call.job)):
                continue
            work = Work.PAUSED_SCHEDULE if call.is_paused else Work.SCHEDULE
            if queue != call.job or queue in self._flow_queues:
                self._note_use(work, Address(call.job))
            self._add(work, call.name, self._obstacle_of_schedule(call, queue))

    def _obstacle_of_schedule(self, call: ScheduledCall, queue: str) -> Obstacle | None:
        if not queue:
            return Obstacle(call.job, call.job, Fault.JOB_GONE)
        try:
            event = call.message()
        except Exception as error:  # noqa: BLE001 - an ``upgrade`` may raise anything
            return Obstacle.with_error(queue, call.job, Fault.WRONG_ARGUMENTS, exception_text.sentence(error))
        return None if self._calls.is_for_another_program(queue) else self._calls.find_obstacle(queue, event)

    # Former names

    def _judge_former_names(self) -> None:
        addresses_by_entry: defaultdict[tuple[str, str], list[Address]] = defaultdict(list)
        for address, assignment in current().registry.successors.items():
            stated = assignment.specification["formerly"]
            path = f"{address.queue}/{address.job}"
            entry = path if path in stated else address.job or address.queue
            addresses_by_entry[assignment.route.label, entry].append(address)
        for (job, entry), addresses in sorted(addresses_by_entry.items()):
            used_by = sum((self._former_addresses[address] for address in addresses), Counter[str]())
            has_records = any(map(self._may_have_records, addresses))
            can_go: bool | None = not used_by and not has_records
            if can_go and self._forecast.gaps:
                can_go = None
            self._forecast.former_names.append(FormerName(job, entry, dict(used_by), has_records, can_go))

    def _may_have_records(self, address: Address) -> bool:
        """Returns False if neither a result nor an id of ``once=True`` can be kept under a former name."""
        options = current().registry.successors[address].options
        if options.once:
            return True
        if address.job:  # The rows of a shared queue are those of all its jobs.
            return options.keep_results is not None
        results = find_results(self._broker, address.queue)
        return results is not None and results.has_any()
