"""Finds the problems of a queue in the broker's numbers and in the reports of its consumers."""

import math
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

from msgspec import structs

from postroom.base.bottlenecks import describe_bottleneck
from postroom.base.formatting import format_duration, format_rate, pluralize, truncate, with_name
from postroom.base.policy import cut_offs
from postroom.base.policy.backlog import (
    FLOOD_SHARE,
    MIN_FLOOD,
    MIN_SLOW_MEAN,
    RECENT_SECONDS,
    BacklogCauses,
    Minute,
    Slowdown,
    find_backlog_causes,
    find_severe_slowdown,
    measure_slowdown,
)
from postroom.base.policy.checks import CheckState, CheckThresholds, Level
from postroom.base.policy.delays import is_old_pause
from postroom.base.policy.report import (
    ConsumerReport,
    ExecutorReport,
    KeyShare,
    LimitReport,
    binding_limit,
    main_occupant,
    most_frequent_key,
    pooled_capacity,
)
from postroom.base.problem import Problem
from postroom.base.text.printable import safe
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.base.wire.states import EventState
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import InspectedEvent
from postroom.core.history.attempt import values_of
from postroom.core.runtime.runtime import current
from postroom.operate.events.audit import AuditEntry
from postroom.operate.health.check_texts import describe_occupant
from postroom.operate.health.listing import ListedQueue
from postroom.operate.health.queue_state import WITHOUT_WORKER_REMEDY, is_abandoned, judge_queue, level_without_worker

KEY_SAMPLE: Final = 200
"""The number of ready events whose keys and names are counted."""
MAX_BURST: Final = 2000
"""The number of ready events up to which all are read, to see whether further ones still arrive."""
BURST_OVER: Final = 10.0
"""The least seconds without a new event after which a burst counts as over."""


def find_abandoned_queue(state: ListedQueue) -> Iterator[Problem]:
    """Yields a problem if a queue for which the application has no handler is abandoned. Anything else about such a
    queue concerns the application that consumes it."""
    if not is_abandoned(state.figures):
        return
    for problem in judge_queue(state, CheckThresholds()):
        if problem.state is CheckState.NO_CONSUMERS:
            what = f"{problem.what}, and this application has no function for it in a module that workers import"
            yield structs.replace(problem, level=level_without_worker(state), what=what, remedy=WITHOUT_WORKER_REMEDY)


def explain_pause(problem: Problem, state: ListedQueue, pause: AuditEntry | None) -> Problem:
    """Returns the problem of a paused queue with who has paused it and why, if the audit entry ``pause`` is known.
    Its state becomes ``OLD_PAUSE`` if the pause may have been forgotten."""
    assert state.figures is not None
    age = None if pause is None else time.time() - pause.at
    if pause is not None:
        reason = f' ("{pause.reason}")' if pause.reason else ", without giving a reason"
        what = f"{problem.what}: {pause.who} paused it {format_duration(age)} ago{reason}"
        problem = structs.replace(problem, what=what, since=pause.at)
    if not is_old_pause(age, problem.count, state.figures.oldest):
        return problem
    unknown = "" if pause else f", the oldest for {format_duration(state.figures.oldest)}; who paused it is not known"
    return structs.replace(problem, state=CheckState.OLD_PAUSE, what=problem.what + unknown)


def explain_backlog(problem: Problem, broker: Broker, state: ListedQueue, minutes: Sequence[Minute]) -> Problem:
    """Returns a backlog's problem with its causes, such as a flooding key, slower events, fewer consumers or more
    arrivals, and a remedy to match. ``minutes`` is the queue's recent past. Raises BrokerError."""
    assert state.figures is not None
    reports = [report for report in state.reports if not report.stopping]
    keys = [report.busiest for report in reports if report.busiest]
    declared = current().registry.queues.get(state.queue)
    fields = declared.search_by if declared else ()
    names = [report.commonest_name for report in reports]
    if broker.shows_events:  # elsewhere, looking at events counts as delivering them
        sample = broker.peek(state.queue, KEY_SAMPLE)
        names = [most_frequent_key(Counter(h.name_of(each.headers) for each in sample))] if sample else names
        keys = [report.busiest for report in reports if report.busiest and (report.limited or report.keys)]
        if not state.paused_by_key:  # Otherwise the sample may have only events that are no backlog.
            keys += filter(None, _busiest(sample, fields))
    found = find_backlog_causes(state.figures.ready, state.figures.oldest, reports, keys, minutes, time.time())
    because, private = [], ""
    if found.flood:
        because.append(
            f"one key floods it, with {100 * found.flood.events / found.flood.total:.0f} % of the next jobs"
        )
        private = f"that key is {safe(truncate(found.flood.key, 200))}"
    if found.slowdown:
        because.append(_slower(found.slowdown))
    if found.usual_consumers:
        because.append(f"it has fewer workers, {len(reports)} instead of {found.usual_consumers}")
    command = f"postroom running {state.queue}" if found.slowdown else problem.remedy
    common = dict(_release_of(found.slowdown))
    if (occupant := main_occupant(reports)) and not any(report.limited for report in reports):
        because.append(describe_occupant(occupant))
        command, common["occupied_by"] = f"postroom running {occupant.queue}", occupant.queue
    if found.usual_rate is not None or not because:
        because.append(_past_burst(broker, state) or _arrivals(found, reports))
    what = f"{problem.what}, because {', and '.join(because)}"
    name = max(filter(None, names), key=lambda each: each.events, default=None)
    if name and name.key != state.queue and name.events >= max(MIN_FLOOD, FLOOD_SHARE * name.total):
        what += f"; {name.events:,} of the next {name.total:,} jobs are {safe(name.key)}"
        common["name"] = name.key
    if (limited := binding_limit(state.figures.ready, reports)) is not None:
        what += f"; more workers would not help, because it is limited to {_limits(limited)}"
        command = f"postroom running {state.queue}"
    elif not occupant and (bottleneck := describe_bottleneck(reports)):
        what += f"; {bottleneck}"
    if found.flood:
        command = f"postroom peek {state.queue}{' --delayed' if state.put_off > state.figures.ready else ''}"
    return structs.replace(
        problem, what=what, remedy=command, since=found.since, private=private, common=tuple(common.items())
    )


def _limits(limited: LimitReport) -> str:
    limits = []
    if limited.at_once:
        limits.append(f"{limited.at_once:,} at a time")
    if limited.interval:
        limits.append(f"a start every {format_duration(limited.interval)}")
    return " and ".join(limits) + ("" if limited.most is None else " for the key that takes longest")


def _past_burst(broker: Broker, state: ListedQueue) -> str:
    """Describes the burst in which the waiting events were published. Returns an empty string if it may not be over,
    or if they cannot all be read."""
    if not broker.shows_events or state.put_off or state.figures_or_empty.ready > MAX_BURST:
        return ""
    now, ages = time.time(), list[float]()

    def is_new(event: InspectedEvent) -> bool:
        ages.append(now - event.message.published)
        return ages[-1] < BURST_OVER

    broker.browse(state.queue, EventState.READY, is_new)
    if not ages:
        return ""
    quiet, lasted = min(ages), max(ages) - min(ages)
    if quiet < max(BURST_OVER, 10 * lasted / len(ages)):  # a pause of a few usual intervals means nothing
        return ""
    duration = format_duration(max(lasted, 1.0))
    return f"they were enqueued in a burst of {duration}, which ended {format_duration(quiet)} ago"


def _arrivals(found: BacklogCauses, reports: Sequence[ConsumerReport]) -> str:
    period = f"in the last {format_duration(time.time() - found.since)}"
    if found.usual_rate is not None:
        arriving, usual = _rates(found.arriving, found.usual_rate)
        return f"more jobs than usual have arrived {period}, an estimated {arriving} on average instead of {usual}"
    who = "its limits allow" if any(report.limited for report in reports) else "its workers finish"
    arriving, finishing = _rates(found.arriving, found.finishing)
    return f"more jobs have arrived {period} (an estimated {arriving} on average) than {who} ({finishing})"


def _release_of(slowdown: Slowdown | None) -> tuple[tuple[str, str], ...]:
    return (("release", slowdown.release),) if slowdown and slowdown.release else ()


def _busiest(events: Sequence[Message], fields: Sequence[str]) -> Iterator[KeyShare | None]:
    """Yields the most frequent key of these events, and the most frequent value of each of these fields."""
    yield most_frequent_key(Counter(h.key(each.headers) or h.key(each.headers, h.LIMIT_KEY) or "" for each in events))
    values = [values_of(each.body, fields) for each in events]
    for path in fields:
        yield most_frequent_key(Counter(f"{path}={its[path][0]}" if its.get(path) else "" for its in values))


def _rates(*rates: float) -> list[str]:
    """Formats rates in the same unit, so that they can be compared."""
    if min(rates) >= 1:
        return [format_rate(rate) for rate in rates]
    return [f"{60 * rate:,.0f}/min" if 60 * rate >= 10 else f"{60 * rate:.2g}/min" for rate in rates]


def find_slowdown(state: ListedQueue, minutes: Sequence[Minute]) -> Iterator[Problem]:
    queue = state.queue
    if found := find_severe_slowdown(minutes, pooled_capacity(state.reports)[0], time.time()):
        command = f"postroom running {queue}"
        yield Problem(
            Level.WARNING,
            CheckState.SLOW,
            queue,
            _slower(found),
            command,
            queue,
            since=found.since,
            common=_release_of(found),
        )


def with_slowdown(problem: Problem, minutes: Sequence[Minute]) -> Problem:
    """Returns the problem of expired events with the queue's slowdown, if that may have made them wait. It does
    not use the consumers' mean run time, which the expired events lower."""
    if not minutes or time.time() - minutes[-1].began > RECENT_SECONDS or minutes[-1].mean < MIN_SLOW_MEAN:
        return problem
    found = measure_slowdown(minutes, minutes[-1].mean, minutes[-1].release)
    if found is None:
        return problem
    what = f"{problem.what}; {_slower(found)}"
    return structs.replace(problem, what=what, common=problem.common + _release_of(found))


def _slower(found: Slowdown) -> str:
    mean = f"{found.mean:,.1f} s" if found.mean >= 1 else format_duration(found.mean)
    since = f"since release {safe(found.release)}" if found.release else "than before"
    times = f"{found.mean / found.usual:,.0f} times as long as usual"
    return f"it is slower {since}: its jobs take {mean} each, {times}"


def find_cut_offs(state: ListedQueue, recorded: Sequence[cut_offs.CutOff]) -> Iterator[Problem]:
    found = cut_offs.find_repeated_cut_offs(recorded, state.reports, time.time())
    if not found:
        return
    queue, latest, longest = state.queue, found[-1], max(each.seconds for each in found)
    event = with_name(latest.event, latest.name)
    which = f"the job {event}" if found[0].event == latest.event else f"its jobs, most recently {event},"
    needed = f"{math.ceil(latest.limit)}, its time limit" if latest.limit else "the seconds that it needs"
    what = (
        f"deploys have cut off {which} {len(found)} times, after up to {format_duration(longest)} "
        "of run time, because the "
        f"grace period is only {latest.grace:g} s: set --grace to {needed}"
    )
    command = f"postroom running {queue}"
    yield Problem(Level.WARNING, CheckState.CUT_OFF, queue, what, command, queue, count=len(found), since=found[0].at)


def find_memory_growth(states: Sequence[ListedQueue]) -> Iterator[Problem]:
    """Yields a problem for executors whose memory keeps growing: one for each set of queues that they serve, about
    the executor that grows fastest."""
    served: dict[tuple[str, int], tuple[ConsumerReport, ExecutorReport, list[str]]] = {}
    for report in (report for state in states for report in state.reports):
        for process in report.processes:
            if process.growth:
                served.setdefault((report.consumer, process.pid), (report, process, []))[2].append(report.queue)
    by_growth = sorted(served.values(), key=lambda each: each[1].growth)
    for queues, (report, process, _) in {tuple(sorted(each[2])): each for each in by_growth}.items():
        subject = (
            queues[0] if len(queues) == 1 else f"executor of {queues[0]} and {pluralize(len(queues) - 1, 'other')}"
        )
        suspects = process.suspects or queues
        work = f"while it runs jobs of {' or '.join(suspects)}" if process.suspects else "although it is idle"
        what = (
            f"the memory of executor {process.pid} grows by {60 * process.growth / 1e6:,.1f} MB a minute {work}, "
            f"and is {(process.memory or 0) / 1e6:,.0f} MB now, in {report.consumer}"
        )
        if len(queues) > 1 and len(process.suspects) == 1:  # the subject names a queue that may be innocent
            what = f"the jobs of {suspects[0]} probably leak: {what}"
        queue = suspects[0] if len(suspects) == 1 else ""
        yield Problem(Level.WARNING, CheckState.MEMORY_GROWS, subject, what, "postroom help memory-grows", queue)
