"""The page that lists the consumers, with their executors and the events that they run, and those that are gone."""

from collections import defaultdict
from collections.abc import Sequence
from textwrap import dedent
from typing import Any, Final

from django.http import HttpRequest, HttpResponse
from msgspec import Struct, structs

from postroom.base.formatting import UNKNOWN, format_megabytes, format_names, format_progress, format_rate
from postroom.base.policy.checks import long_running_threshold
from postroom.base.policy.report import ConsumerReport, ExecutorReport, RunningEventReport
from postroom.base.text.printable import safe_lines
from postroom.base.wire.event import Progress
from postroom.extend import owning_queue
from postroom.operate.events.calls import describe_call
from postroom.operate.health.listing import ListedQueue
from postroom.operate.health.metrics import ALL_QUEUES, AttemptCounts, MetricsReader, Sighting
from postroom.operate.health.queue_groups import group_queues

from .badges import ACTIVE, BUSY_RATE, IDLE, StatusBadge
from .monitor import Snapshot, get_monitor
from .page import may_change, may_see_payloads, page, render_page
from .releases import summarize_outcomes

MAX_CONSUMERS: Final = 200
MAX_RUNNING: Final = 100
MAX_FORMER: Final = 20
MAX_COMPARED: Final = 10
MAX_QUEUES: Final = 6
"""How many of a consumer's queues are named."""

_FORMER_BADGES: Final = {
    False: StatusBadge("critical", "lost"),
    True: StatusBadge("neutral", "stopped"),
    None: StatusBadge("neutral", "gone"),
}
"""The badge of a former consumer, by ``Sighting.stopped``."""


class _ReportedEvent(Struct, frozen=True):
    """A running event with the report of the consumer that runs it."""

    running: RunningEventReport
    report: ConsumerReport

    @property
    def is_late(self) -> bool:
        return self.running.seconds > long_running_threshold(self.running.limit, self.report.mean)


@page()
def consumer_list(request: HttpRequest) -> HttpResponse:
    """Lists all consumers, or those of ``?queue``."""
    monitor = get_monitor()
    snapshot = monitor.snapshot.get()
    snapshot.require_broker()
    queue = request.GET.get("queue", "")
    states = snapshot.listing.queues
    group = group_queues(states).get(queue)
    if group is not None:
        states = group.parts
        counted_queues = group.queues
    elif queue:
        states = [state for state in states if state.queue == queue]
        counted_queues = [queue]
    else:
        counted_queues = [ALL_QUEUES]
    context = {
        "live": True,
        "selected_queue": queue,
        "report_error": snapshot.listing.report_error,
        **build_consumers_context(states, monitor.metrics, counted_queues),
        **build_running_context(states, request.user, MAX_RUNNING),
        **_build_former_context(snapshot, monitor.metrics),
        "time_of_day": snapshot.time_of_day,
    }
    heading = f"Workers of {queue}" if queue else "Workers"
    return render_page(request, "consumers", heading, context)


def build_consumers_context(
    queues: Sequence[ListedQueue], metrics: MetricsReader, counted_queues: Sequence[str]
) -> dict[str, Any]:
    """Returns the template context with up to ``MAX_CONSUMERS`` rows for the consumers of these queues, and their
    total number. Those that need attention come first. A row counts the attempts in ``counted_queues``."""
    reports_by_consumer: defaultdict[str, list[ConsumerReport]] = defaultdict(list)
    for report in _collect_reports(queues):
        reports_by_consumer[report.consumer].append(report)
    rows = [_build_consumer_row(name, reports) for name, reports in reports_by_consumer.items()]
    if metrics.has_last_hour:
        counts_by_process = {}
        for (host, pid), counts in metrics.hour_by_consumer(counted_queues).items():
            counts_by_process[host, f"pid {pid}"] = counts
        for row in rows:
            counts = counts_by_process.get((row["host"], row["process"]), AttemptCounts())
            row["hour"] = summarize_outcomes(counts)
    rows.sort(key=lambda row: (row["badge"] in (ACTIVE, IDLE), row["host"], row["name"]))
    has_releases = any(row["release"] for row in rows)
    return {"consumers": rows[:MAX_CONSUMERS], "consumer_count": len(rows), "has_releases": has_releases}


def build_failure_rows(metrics: MetricsReader, queues: Sequence[str]) -> list[dict[str, Any]]:
    """Returns rows for the consumers of the last hour, including stopped ones, with the most failures first. Returns
    nothing if no attempt has failed, or if there is no other consumer to compare with."""
    rows = []
    for (host, pid), counts in metrics.hour_by_consumer(queues).items():
        rows.append({"host": host, "pid": pid, **summarize_outcomes(counts)})
    if len(rows) < 2 or not any(row["failed"] for row in rows):
        return []
    rows.sort(key=lambda row: (-row["failed"], -row["attempts"]))
    return rows[:MAX_COMPARED]


def build_running_context(queues: Sequence[ListedQueue], user: Any, limit: int) -> dict[str, Any]:
    """Returns the template context with up to ``limit`` rows for running events, and their total number. Those that
    run for too long come first, and then the longest."""
    events: list[_ReportedEvent] = []
    for report in _collect_reports(queues):
        events.extend(_ReportedEvent(running, report) for running in report.running)
    events.sort(key=lambda event: (not event.is_late, -event.running.seconds))
    return {"running": [_build_running_row(event, user) for event in events[:limit]], "running_count": len(events)}


def build_progress_context(progress: Progress | None, *, with_payload: bool) -> dict[str, Any]:
    """Returns a running event's progress in words and as a fraction. Its own text may quote the payload."""
    if progress is not None and not with_payload:
        progress = structs.replace(progress, text="")
    return {
        "progress": format_progress(progress).removeprefix(UNKNOWN),
        "fraction": progress.fraction if progress else None,
    }


def get_consumer_names(queues: Sequence[ListedQueue]) -> set[str]:
    """Returns the names of the consumers that have reported on these queues."""
    return {report.consumer for report in _collect_reports(queues)}


def _collect_reports(queues: Sequence[ListedQueue]) -> list[ConsumerReport]:
    reports = []
    for state in queues:
        reports.extend(state.reports)
    return reports


def _build_consumer_row(name: str, reports: list[ConsumerReport]) -> dict[str, Any]:
    """Describes a consumer, which has sent one report for each of its queues."""
    executors_by_pid = {}
    for report in reports:
        for executor in report.processes:
            executors_by_pid[executor.pid] = executor
    executors = sorted(executors_by_pid.values(), key=lambda executor: (-executor.growth, executor.pid))
    memory_sizes = [executor.memory for executor in executors if executor.memory is not None]
    remarks = sorted({report.problem for report in reports if report.problem})
    if any(report.old_code for report in reports):
        remarks.append("This worker is still running the old code after a reload.")
    running_count = sum(report.started for report in reports)
    rate = sum(report.rate for report in reports)

    if remarks:
        badge = StatusBadge("critical", "cannot run jobs")
    elif any(report.stopping for report in reports):
        badge = StatusBadge("warning", "stopping")
    elif any(executor.growth for executor in executors):
        badge = StatusBadge("warning", "memory growing")
    elif running_count or rate >= BUSY_RATE:
        badge = ACTIVE
    else:
        badge = IDLE

    busiest_reports = sorted(reports, key=lambda report: (-report.done, report.queue))
    queues = list(dict.fromkeys(owning_queue(report.queue) for report in busiest_reports))
    host, process = _split_consumer_name(name)
    return {
        "name": name,
        "host": host,
        "process": process,
        "badge": badge,
        "remark": " ".join(remarks),
        "release": reports[0].release,
        "queues": sorted(queues[:MAX_QUEUES]),
        "more_queues": len(queues[MAX_QUEUES:]),
        "uptime": max(report.up for report in reports),
        "running": running_count,
        "prefetched": sum(report.prefetched for report in reports),
        "rate": format_rate(rate),
        "memory": format_megabytes(sum(memory_sizes)) if memory_sizes else UNKNOWN,
        "executors": [_build_executor_row(executor) for executor in executors],
        "hour": None,
    }


def _build_executor_row(executor: ExecutorReport) -> dict[str, Any]:
    return {
        "pid": executor.pid,
        "uptime": executor.up,
        "memory": format_megabytes(executor.memory),
        "growth_per_minute": format_megabytes(executor.growth * 60) if executor.growth else "",
    }


def _split_consumer_name(name: str) -> tuple[str, str]:
    """Splits a name such as ``consumer mails (pid 7) on web-1`` into the host ``web-1`` and the process ``pid 7``."""
    process, _, host = name.rpartition(" on ")
    return host, process.rpartition("(")[2].removesuffix(")")


def _build_former_context(snapshot: Snapshot, metrics: MetricsReader) -> dict[str, Any]:
    """Returns the template context for the consumers of the last day that are gone, with the lost ones first. It
    covers all queues, because the records of a consumer with many queues do not name the idle ones."""
    sightings = _exclude_consumers(metrics.sightings(), get_consumer_names(snapshot.listing.queues))
    if not all(sighting.stopped for sighting in sightings):
        # A snapshot may lack a consumer that is stopping, or whose queues are paused.
        answers = get_monitor().answers.get()
        sightings = _exclude_consumers(sightings, answers.consumers)
        sightings = [sighting for sighting in sightings if sighting.stopped or sighting.at < answers.asked_at]
    sightings.sort(key=lambda sighting: sighting.stopped is not False)
    rows = [_build_former_row(sighting) for sighting in sightings[:MAX_FORMER]]
    return {
        "former": rows,
        "former_count": len(sightings),
        "has_lost": any(each.stopped is False for each in sightings),
    }


def _exclude_consumers(sightings: list[Sighting], consumer_names: set[str]) -> list[Sighting]:
    processes = {_split_consumer_name(name) for name in consumer_names}
    return [sighting for sighting in sightings if (sighting.host, f"pid {sighting.pid}") not in processes]


def _build_former_row(sighting: Sighting) -> dict[str, Any]:
    queues = {owning_queue(queue) for queue in sighting.queues}
    return {"sighting": sighting, "badge": _FORMER_BADGES[sighting.stopped], "queues": format_names(sorted(queues))}


def _build_running_row(event: _ReportedEvent, user: Any) -> dict[str, Any]:
    """Describes a running event. Its payload, progress text and stack need the permission to see payloads."""
    running = event.running
    report = event.report
    with_payload = may_see_payloads(user, report.queue)
    body = report.payloads.get(running.event, "").encode()
    host, _ = _split_consumer_name(report.consumer)
    return {
        "queue": report.queue,
        "event": running.event,
        "tenant": running.tenant if with_payload else "",
        "call": describe_call(report.queue, running.name, body, with_payload=with_payload),
        "host": host,
        "executor": running.executor,
        "seconds": running.seconds,
        "limit": running.limit,
        "is_late": event.is_late,
        **build_progress_context(running.progress, with_payload=with_payload),
        "stack": safe_lines(dedent(running.stack).rstrip()) if with_payload else "",
        "may_stop": may_change(user, report.queue),
    }
