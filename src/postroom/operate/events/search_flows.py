"""The part of a search that reads the stored flows and their checkpoints."""

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.base.wire.states import Outcome, Phase
from postroom.base.wire.tenants import tenant_of
from postroom.errors import PostroomError
from postroom.extensions.flows.searching import in_kept, starting_event
from postroom.extensions.locate import recorded_drop
from postroom.extensions.results.results import find_results
from postroom.extensions.results.searched_rows import SearchedRow, scan_rows
from postroom.extensions.results.states import FlowState

from . import flows
from .hits import SearchHit, flow_fingerprint
from .recorded_tenant import recorded_tenant
from .search_run import MIN_READ, SearchRun
from .state_filter import FLOWS


def collect_flows(run: SearchRun) -> None:
    """Collects the flows whose id, payload or checkpoints match, in up to a third of the remaining time. It adds no
    hits yet, because a flow that has an event is listed as that event."""
    deadline = run.deadline_for_share(shares=3)
    for queue in run.flow_queues:
        try:
            _collect_from_queue(run, queue, deadline)
        except PostroomError as error:
            run.add_gap(f"The flows of {queue} were not searched: {error}")


def _collect_from_queue(run: SearchRun, queue: str, deadline: float) -> None:
    results = find_results(run.broker, queue)
    if results is None:
        raise PostroomError("they are in the application's database. Name the application with --app MODULE.")
    flow_id = run.query.event or run.query.text
    if flow_id:  # An id is found at once, however many flows there are.
        row = results.one(flow_id)
        if row is not None:
            _collect(run, SearchedRow(queue, flow_id, row))
    if run.query.event:
        return
    is_readable = run.query.readable(queue)
    flow = None
    for index, entry in enumerate(scan_rows(results.table, queue)):
        if not entry.row.step:  # A flow's own row comes before its checkpoints.
            flow = entry
        if flow is None or flow.event != entry.event:
            continue
        if _matches(run, flow, entry, is_readable=is_readable):
            _collect(run, flow)
        if index >= MIN_READ and run.has_reached(deadline):
            run.add_timeout_gap(f"Only some of the flows of {queue} were searched.", FLOWS)
            return


def _collect(run: SearchRun, flow: SearchedRow) -> None:
    key = flow.queue, flow.event
    is_new = key not in run.matching_flows
    run.matching_flows[key] = flow
    if not is_new or flow.row.state != FlowState.CANCELLED:
        return
    may_be_listed = any(run.filter.accepts(FLOWS, phase) for phase in (Phase.CANCELLED, Phase.DROPPED))
    if may_be_listed and recorded_drop(run.broker, flow.queue, flow.event) is not None:
        run.dropped_flows.add(key)


def _matches(run: SearchRun, flow: SearchedRow, entry: SearchedRow, *, is_readable: bool) -> bool:
    """Returns whether a flow matches because of ``entry``, which is its own row or one of its checkpoints."""
    if not run.query.text:
        return flow.is_unfinished_flow
    if run.text_matches_id_or_name(flow.event):
        return True
    return is_readable and in_kept(run.value, entry)


def add_flows_without_event(run: SearchRun) -> None:
    """Adds a hit for each collected flow whose event was not found in its queue."""
    for key, flow in run.matching_flows.items():
        event = starting_event(flow) or Message(flow.event, b"", {}, 0.0)
        if not run.job_filter.accepts(event, is_readable=run.query.readable(flow.queue)):
            continue
        hit = SearchHit(
            queue=flow.queue,
            id=flow.event,
            state=FLOWS,
            at=flow.row.at,
            name=h.name_of(event.headers),
            body=event.body or None,
            detail=flows.STATES[FlowState(flow.row.state)],
            mark=flow_fingerprint(flow),
            tenant=str(tenant_of(event.headers)),
        )
        if key in run.dropped_flows:
            hit.detail = Outcome.DROPPED
        run.add_hit(hit)
        is_listed = bool(run.result.hits) and run.result.hits[-1] is hit
        if is_listed and not flow.is_unfinished_flow:
            hit.tenant = recorded_tenant(run.broker, flow.queue, flow.event)
