"""The page that lists the consumers, with their executors and the events that they run, and those that are gone."""

from collections import defaultdict
from collections.abc import Sequence
from textwrap import dedent
from typing import Any, Final

from django.http import HttpRequest, HttpResponse
from msgspec import structs

from postroom.base.formatting import UNKNOWN, format_names, format_progress, format_rate
from postroom.base.policy.checks import long_running_threshold
from postroom.base.policy.report import ConsumerReport, RunningEventReport
from postroom.base.text.printable import safe_lines
from postroom.errors import PostroomError
from postroom.extend import owning_queue
from postroom.operate.health.listing import ListedQueue
from postroom.operate.health.metrics import ALL_QUEUES, AttemptCounts, MetricsReader, Sighting

from .calls import call_of
from .groups import group_queues
from .page import answer, may_change, may_see_payloads, page
from .releases import outcome_numbers
from .rows import BUSY_RATE
from .watch import Snapshot, watch

MAX_CONSUMERS: Final = 200
MAX_RUNNING: Final = 100
MAX_FORMER: Final = 20
MAX_COMPARED: Final = 10
MAX_QUEUES: Final = 6
"""How many of a consumer's queues are named."""

_ENDINGS: Final = {False: ("critical", "lost"), True: ("neutral", "stopped"), None: ("neutral", "gone")}
"""The level and the status of a former consumer, by ``Sighting.stopped``."""


@page()
def consumers(request: HttpRequest) -> HttpResponse:
    """Lists all consumers, or those of ``?queue``."""
    snapshot = watch().snapshot.get()
    if snapshot.away:
        raise PostroomError(snapshot.away)
    wanted = request.GET.get("queue", "")
    group = group_queues(snapshot.listing.queues).get(wanted)
    states = group.parts if group else [state for state in snapshot.listing.queues if wanted in ("", state.queue)]
    context = {
        "live": True,
        "wanted": wanted,
        "silenced": snapshot.listing.report_error,
        **consumer_rows(states, watch().history, group.queues if group else [wanted or ALL_QUEUES]),
        **running_events(states, request.user, MAX_RUNNING),
        **_former_consumers(snapshot, watch().history),
        "at": snapshot.at,
    }
    return answer(request, "consumers", f"Workers of {wanted}" if wanted else "Workers", context)


def consumer_rows(queues: Sequence[ListedQueue], history: MetricsReader, counted: Sequence[str]) -> dict[str, Any]:
    """Returns the template context with up to ``MAX_CONSUMERS`` rows for the consumers of these queues, and their
    total number. Those that need attention come first. Attempts are counted for the queues in ``counted``."""
    by_consumer: defaultdict[str, list[ConsumerReport]] = defaultdict(list)
    for state in queues:
        for report in state.reports:
            by_consumer[report.consumer].append(report)
    rows = [_consumer(name, reports) for name, reports in by_consumer.items()]
    if history.has_last_hour:
        hour = {(host, f"pid {pid}"): its for (host, pid), its in history.hour_by_consumer(counted).items()}
        for row in rows:
            row["hour"] = outcome_numbers(hour.get((row["host"], row["process"]), AttemptCounts()))
    rows.sort(key=lambda row: (row["level"] in ("running", "neutral"), row["host"], row["name"]))
    return {"consumers": rows[:MAX_CONSUMERS], "consumer_count": len(rows)}


def failures_by_consumer(history: MetricsReader, queues: Sequence[str]) -> list[dict[str, Any]]:
    """Returns rows for the consumers of the last hour, including stopped ones, with the most failures first. Returns
    nothing if no attempt has failed."""
    hour = history.hour_by_consumer(queues)
    rows = [{"host": host, "pid": pid, **outcome_numbers(its)} for (host, pid), its in hour.items()]
    rows.sort(key=lambda row: (-row["failed"], -row["attempts"]))
    return rows[:MAX_COMPARED] if rows and rows[0]["failed"] else []


def running_events(queues: Sequence[ListedQueue], user: Any, most: int) -> dict[str, Any]:
    """Returns the template context with up to ``most`` rows for running events, and their total number. Those that
    run for too long come first, and then the longest."""
    running = [(each, report) for state in queues for report in state.reports for each in report.running]
    running.sort(key=lambda pair: (not _is_late(*pair), -pair[0].seconds))
    return {"running": [_running_event(*pair, user) for pair in running[:most]], "running_count": len(running)}


def _consumer(name: str, reports: list[ConsumerReport]) -> dict[str, Any]:
    executors = {each.pid: each for report in reports for each in report.processes}.values()
    sizes = [each.memory for each in executors if each.memory is not None]
    remarks = sorted({report.problem for report in reports if report.problem})
    if any(report.old_code for report in reports):
        remarks.append("a reload has left it on the old code")
    running = sum(report.started for report in reports)
    rate = sum(report.rate for report in reports)
    if remarks:
        level, status = "critical", "cannot run jobs"
    elif any(report.stopping for report in reports):
        level, status = "warning", "stopping"
    elif any(each.growth for each in executors):
        level, status = "warning", "memory grows"
    else:
        level, status = ("running", "active") if running or rate >= BUSY_RATE else ("neutral", "idle")
    busiest = sorted(reports, key=lambda each: (-each.done, each.queue))
    queues = list(dict.fromkeys(owning_queue(report.queue) for report in busiest))
    host, process = _host_and_process(name)
    return {
        "name": name,
        "hour": None,
        "host": host,
        "process": process,
        "level": level,
        "status": status,
        "remark": " ".join(remarks),
        "release": reports[0].release,
        "queues": sorted(queues[:MAX_QUEUES]),
        "more_queues": len(queues[MAX_QUEUES:]),
        "up": max(report.up for report in reports),
        "running": running,
        "prefetched": sum(report.prefetched for report in reports),
        "rate": format_rate(rate),
        "memory": _megabytes(sum(sizes) if sizes else None),
        "executors": [
            (each, _megabytes(each.memory), _megabytes(each.growth * 60) if each.growth else "")
            for each in sorted(executors, key=lambda each: (-each.growth, each.pid))
        ],
    }


def _host_and_process(name: str) -> tuple[str, str]:
    process, _, host = name.rpartition(" on ")  # such as "consumer mails (pid 7) on web-1"
    return host, process.rpartition("(")[2].removesuffix(")")


def _former_consumers(snapshot: Snapshot, history: MetricsReader) -> dict[str, Any]:
    """Returns the template context for the consumers of the last day that are gone, with the lost ones first. It
    covers all queues, because the records of a consumer with many queues do not name the idle ones."""
    listed = {report.consumer for state in snapshot.listing.queues for report in state.reports}
    former = _without(history.sightings(), listed)
    if not all(seen.stopped for seen in former):
        # A snapshot may lack a consumer that is stopping, or whose queues are paused.
        answers = watch().answers.get()
        former = [seen for seen in _without(former, answers.consumers) if seen.stopped or seen.at < answers.asked_at]
    former.sort(key=lambda seen: seen.stopped is not False)
    return {"former": [_former_consumer(seen) for seen in former[:MAX_FORMER]], "former_count": len(former)}


def _without(sightings: list[Sighting], consumers: set[str]) -> list[Sighting]:
    present = set(map(_host_and_process, consumers))
    return [seen for seen in sightings if (seen.host, f"pid {seen.pid}") not in present]


def _former_consumer(seen: Sighting) -> dict[str, Any]:
    level, status = _ENDINGS[seen.stopped]
    return {
        "seen": seen,
        "level": level,
        "status": status,
        "queues": format_names(sorted(set(map(owning_queue, seen.queues)))),
    }


def _megabytes(size: float | None) -> str:
    return UNKNOWN if size is None else f"{size / 1e6:,.0f} MB"


def _is_late(its: RunningEventReport, report: ConsumerReport) -> bool:
    return its.seconds > long_running_threshold(its.limit, report.mean)


def _running_event(its: RunningEventReport, report: ConsumerReport, user: Any) -> dict[str, Any]:
    """Describes a running event. Its payload, progress text and stack need the permission to see payloads."""
    payloads = may_see_payloads(user, report.queue)
    reported = its.progress
    if reported is not None and not payloads:
        reported = structs.replace(reported, text="")
    return {
        "queue": report.queue,
        "event": its.event,
        "call": call_of(report.queue, its.name, report.payloads.get(its.event, "").encode(), payloads),
        "host": report.consumer.rpartition(" on ")[2],
        "executor": its.executor,
        "seconds": its.seconds,
        "limit": its.limit,
        "late": _is_late(its, report),
        "progress": format_progress(reported).removeprefix(UNKNOWN),
        "fraction": reported and reported.fraction,
        "stack": safe_lines(dedent(its.stack).rstrip()) if payloads else "",
        "may_stop": may_change(user, report.queue),
    }
