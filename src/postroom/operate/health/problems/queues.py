"""Finds the problems of a queue in the broker's numbers and in the reports of its consumers."""

import math
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

from msgspec import Struct, structs

from postroom.base.bottlenecks import describe_bottleneck
from postroom.base.formatting import describe_duration, format_rate, pluralize, with_name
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
    Bottleneck,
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
from postroom.base.text.shell import shell_command
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.base.wire.reserved_names import ALL_QUEUES
from postroom.base.wire.states import EventState
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import InspectedEvent
from postroom.core.history.attempt import values_of
from postroom.core.runtime.runtime import current
from postroom.operate.events.audit import AuditEntry
from postroom.operate.health.check_texts import (
    PAUSED_HEADLINE,
    RESUME_ALL_REMEDY,
    describe_occupant,
    describe_waiting,
    key_noun,
    with_key,
)
from postroom.operate.health.listing import ListedQueue
from postroom.operate.health.queue_state import WITHOUT_WORKER_REMEDY, is_abandoned, judge_queue, level_without_worker
from postroom.operate.pauses import describe_pause

from .pauses import EndedPause, describe_pause_as_cause, find_key_resume

SHARED_BOTTLENECKS: Final = frozenset(
    {Bottleneck.CONNECTIONS, Bottleneck.SQLITE, Bottleneck.FAILURES, Bottleneck.NEW_FAILURES, Bottleneck.SLOWER}
)
"""An additional worker would only add to the load on the database or the partner."""
KEY_SAMPLE: Final = 200
"""The number of ready events whose keys and names are counted."""
MAX_BURST: Final = 2000
"""The number of ready events up to which all are read, to see whether further ones still arrive."""
BURST_OVER: Final = 10.0
"""The least seconds without a new event after which a burst counts as over."""
BURST_OVER_INTERVALS: Final = 10
"""The pause must also be this many times as long as the mean interval between the burst's events."""


def find_abandoned_queue(state: ListedQueue) -> Iterator[Problem]:
    """Yields a problem if a queue for which the application has no handler is abandoned. Anything else about such a
    queue concerns the application that consumes it."""
    if not is_abandoned(state.figures):
        return
    for problem in judge_queue(state, CheckThresholds()):
        if problem.state is CheckState.NO_CONSUMERS:
            description = (
                f"{problem.what} This application has no function for the queue in a module that workers import."
            )
            yield structs.replace(
                problem, level=level_without_worker(state), what=description, remedy=WITHOUT_WORKER_REMEDY
            )


def explain_pause(problem: Problem, state: ListedQueue, pause: AuditEntry | None) -> Problem:
    """Returns the problem of a paused queue with who has paused it and why, if the audit entry ``pause`` is known.
    Its state becomes ``OLD_PAUSE`` if the pause may have been forgotten."""
    assert state.figures is not None
    age = None
    if pause is not None:
        age = time.time() - pause.at
        if pause.queue == ALL_QUEUES:
            description = f"Everything was paused {describe_pause(pause)}"
            problem = structs.replace(problem, remedy=RESUME_ALL_REMEDY)
        else:
            description = problem.what.replace(PAUSED_HEADLINE, f"The queue was paused {describe_pause(pause)}")
        problem = structs.replace(problem, what=description, since=pause.at)
    if not is_old_pause(age, problem.count, state.figures.oldest):
        return problem
    description = problem.what
    if pause is None:
        description += f" The oldest has waited for {describe_duration(state.figures.oldest or 0)}."
        description += " Postroom does not know who paused the queue."
    return structs.replace(problem, state=CheckState.OLD_PAUSE, what=description)


def explain_backlog(
    problem: Problem, broker: Broker, state: ListedQueue, minutes: Sequence[Minute], pause: EndedPause | None
) -> Problem:
    """Returns a backlog's problem with its causes, such as a pause, a flooding key, slower events, fewer consumers or
    more arrivals, and a remedy to match. ``minutes`` is the queue's recent past, and ``pause`` its last pause. Raises
    BrokerError."""
    figures = state.figures_or_empty
    reports = [report for report in state.reports if not report.stopping]
    # On a broker that does not show events, looking at them counts as delivering them.
    sample = broker.peek(state.queue, KEY_SAMPLE) if broker.shows_events else None
    keys = _find_frequent_keys(state, reports, sample)
    causes = find_backlog_causes(figures.ready, figures.oldest, reports, keys, minutes, time.time())

    limit = binding_limit(figures.ready, reports)
    noun = key_noun(state.queue)
    reasons = _describe_causes(causes, noun, consumer_count=len(reports))
    command = problem.remedy
    if causes.slowdown:
        command = shell_command(t"postroom running {state.queue}")
    common_traits = dict(_release_trait(causes.slowdown))
    occupant = main_occupant(reports)
    if occupant and not any(report.limited for report in reports):
        reasons.append(describe_occupant(occupant))
        command = shell_command(t"postroom running {occupant.queue}")
        common_traits["occupied_by"] = occupant.queue
    if causes.flood and (resumed_at := find_key_resume(broker, state.queue, causes.flood.key, causes.since)):
        reasons[0] = f"One {noun} has most of the waiting jobs."
        reasons.append(f"The cause is its pause, which ended {describe_duration(time.time() - resumed_at)} ago.")
    elif pause_reason := describe_pause_as_cause(pause, sample, causes.since):
        reasons.append(pause_reason)
    elif causes.usual_rate is not None or not reasons:
        reasons.append(_describe_past_burst(broker, state) or _describe_arrivals(causes, reports))

    job_share = _find_flooding_job(reports, sample)
    if job_share and job_share.key != state.queue:
        reasons.append(f"{job_share.events:,} of {job_share.total:,} sampled jobs are {safe(job_share.key)}.")
        common_traits["name"] = job_share.key

    headline, _, numbers = problem.what.partition(". ")
    if limit is not None:
        if limit.most is None:
            reasons.append(f"The queue may {_describe_limits(limit)}.")
        elif causes.flood and causes.flood.key == limit.key:
            reasons[0] = f"One {noun} has {pluralize(limit.most)} waiting, and may {_describe_limits(limit)}."
            numbers = numbers.removeprefix(f"{describe_waiting(limit.most)} ")  # if all jobs are that key's
        else:
            reasons.append(f"The {noun} that is furthest behind may {_describe_limits(limit)}.")
        reasons.append("More workers would not help.")
        command = shell_command(t"postroom help {problem.state.value}")
    elif not occupant:
        reasons += _describe_slots(reports)
        is_shared = any(report.bottleneck in SHARED_BOTTLENECKS for report in reports)
        if is_shared and command == problem.remedy:
            command = shell_command(t"postroom help {problem.state.value}")

    if causes.flood:
        command = shell_command(t"postroom peek {state.queue}")
        if state.put_off > figures.ready:
            command += " --delayed"
    description = f"{headline}. {' '.join(reasons)} {numbers}"
    if command == problem.remedy:
        description += " To catch up sooner, start an additional worker."
    problem = structs.replace(
        problem, what=description, remedy=command, since=causes.since, common=tuple(common_traits.items())
    )
    if causes.flood:
        return with_key(problem, causes.flood.key)
    return problem


def _find_frequent_keys(
    state: ListedQueue, reports: Sequence[ConsumerReport], sample: Sequence[Message] | None
) -> list[KeyShare]:
    """Returns the keys that may flood the queue. ``sample`` has its next events, if the broker shows them."""
    if sample is None:
        return [report.busiest for report in reports if report.busiest]
    keys = [report.busiest for report in reports if report.busiest and (report.limited or report.keys)]
    if not state.paused_by_key:  # Otherwise the sample may have only events that are no backlog.
        declared_queue = current().registry.queues.get(state.queue)
        fields = declared_queue.search_by if declared_queue else ()
        keys += [share for share in _count_sample(sample, fields) if share]
    return keys


def _count_sample(events: Sequence[Message], fields: Sequence[str]) -> Iterator[KeyShare | None]:
    """Yields the most frequent key of these events, and the most frequent value of each of these fields."""
    yield most_frequent_key(
        Counter(h.key(event.headers) or h.key(event.headers, h.LIMIT_KEY) or "" for event in events)
    )
    values_by_event = [values_of(event.body, fields) for event in events]
    for path in fields:
        counts: Counter[str] = Counter()
        for values in values_by_event:
            if values.get(path):
                counts[f"{path}={values[path][0]}"] += 1
            else:
                counts[""] += 1
        yield most_frequent_key(counts)


def _find_flooding_job(reports: Sequence[ConsumerReport], sample: Sequence[Message] | None) -> KeyShare | None:
    """Returns the most frequent job name among the next events, if its share is large enough to be a flood."""
    if sample:
        share = most_frequent_key(Counter(h.name_of(event.headers) for event in sample))
    else:
        shares = [report.commonest_name for report in reports if report.commonest_name]
        share = max(shares, key=lambda share: share.events, default=None)
    if share and share.events >= max(MIN_FLOOD, FLOOD_SHARE * share.total):
        return share
    return None


def _describe_causes(causes: BacklogCauses, noun: str, consumer_count: int) -> list[str]:
    """Returns a sentence for each cause, beginning with a flood. ``noun`` is what the queue's keys are called."""
    reasons = []
    if causes.flood:
        percent = 100 * causes.flood.events / causes.flood.total
        reasons.append(f"One {noun} is flooding the queue, with {percent:.0f} % of a sample of the waiting jobs.")
    if causes.slowdown:
        reasons.append(_describe_slowdown(causes.slowdown, "One cause is that jobs"))
    if causes.usual_consumers:
        reasons.append(f"The queue has {pluralize(consumer_count, 'worker')} instead of {causes.usual_consumers}.")
    return reasons


def _describe_limits(limit: LimitReport) -> str:
    limits = []
    if limit.at_once:
        limits.append(f"run {pluralize(limit.at_once)} at a time")
    if limit.max_cost_wait:
        limits.append("start jobs only as fast as its rates allow")
    elif limit.interval:
        limits.append(f"start one job every {describe_duration(limit.interval).removeprefix('1 ')}")
    return " and ".join(limits)


def _describe_slots(reports: Sequence[ConsumerReport]) -> list[str]:
    """Returns the sentences that say why the queue runs no more jobs at a time, and what changes that."""
    clauses = describe_bottleneck(reports).replace("it ", "the queue ", 1).split(": ", 1)
    return [f"{clause[0].upper()}{clause[1:]}." for clause in clauses if clause]


def _describe_past_burst(broker: Broker, state: ListedQueue) -> str:
    """Describes the burst in which the waiting events were published. Returns an empty string if it may not be over,
    or if they cannot all be read."""
    if not broker.shows_events or state.put_off or state.figures_or_empty.ready > MAX_BURST:
        return ""
    now = time.time()
    ages: list[float] = []

    def is_new(event: InspectedEvent) -> bool:
        ages.append(now - event.message.published)
        return ages[-1] < BURST_OVER

    broker.browse(state.queue, EventState.READY, is_new)
    if not ages:
        return ""
    newest_age = min(ages)
    burst_length = max(ages) - min(ages)
    # A pause of a few usual intervals does not mean that the burst is over.
    if newest_age < max(BURST_OVER, BURST_OVER_INTERVALS * burst_length / len(ages)):
        return ""
    duration = describe_duration(max(burst_length, 1.0))
    return f"The jobs arrived in a burst of {duration}, which ended {describe_duration(newest_age)} ago."


def _describe_arrivals(causes: BacklogCauses, reports: Sequence[ConsumerReport]) -> str:
    period = f"In the last {describe_duration(time.time() - causes.since)}"
    if causes.usual_rate is not None:
        arrival_rate, usual_rate = _format_rates(causes.arriving, causes.usual_rate)
        return f"More jobs than usual are arriving. {period}, about {arrival_rate} arrived instead of {usual_rate}."
    capacity = "the limits allow" if any(report.limited for report in reports) else "the workers finish"
    arrival_rate, finish_rate = _format_rates(causes.arriving, causes.finishing)
    rates = f"{period}, about {arrival_rate} arrived, but {capacity} {finish_rate}."
    return f"The cause is that too many jobs have arrived. {rates}"


def _release_trait(slowdown: Slowdown | None) -> tuple[tuple[str, str], ...]:
    """Returns the release with which a slowdown began, in the form of ``Problem.common``."""
    if slowdown and slowdown.release:
        return (("release", slowdown.release),)
    return ()


def _format_rates(*rates: float) -> list[str]:
    """Formats rates in the same unit, so that they can be compared."""
    if min(rates) >= 1:
        return [format_rate(rate) for rate in rates]
    return [_format_rate_per_minute(rate) for rate in rates]


def _format_rate_per_minute(rate: float) -> str:
    per_minute = 60 * rate
    if per_minute >= 10:
        return f"{per_minute:,.0f}/min"
    return f"{per_minute:.2g}/min"


def find_slowdown(state: ListedQueue, minutes: Sequence[Minute]) -> Iterator[Problem]:
    """Yields a problem if the queue's events take far longer than they used to."""
    mean_duration, _ = pooled_capacity(state.reports)
    slowdown = find_severe_slowdown(minutes, mean_duration, time.time())
    if slowdown:
        yield Problem.of_queue(
            state.queue,
            level=Level.WARNING,
            state=CheckState.SLOW,
            what=_describe_slowdown(slowdown),
            remedy=shell_command(t"postroom running {state.queue}"),
            since=slowdown.since,
            common=_release_trait(slowdown),
        )


def with_slowdown(problem: Problem, minutes: Sequence[Minute]) -> Problem:
    """Returns the problem of expired events with the queue's slowdown, if that may have made them wait. It does
    not use the consumers' mean run time, which the expired events lower."""
    if not minutes:
        return problem
    latest_minute = minutes[-1]
    if time.time() - latest_minute.began > RECENT_SECONDS or latest_minute.mean < MIN_SLOW_MEAN:
        return problem
    slowdown = measure_slowdown(minutes, latest_minute.mean, latest_minute.release)
    if slowdown is None:
        return problem
    problem = problem.followed_by(_describe_slowdown(slowdown, "The likely cause of the expiries is that jobs"))
    return structs.replace(problem, common=problem.common + _release_trait(slowdown))


def _describe_slowdown(slowdown: Slowdown, opening: str = "Jobs") -> str:
    onset = f"since release {safe(slowdown.release)}" if slowdown.release else "than before"
    factor = f"{slowdown.mean / slowdown.usual:,.0f} times as long as usual"
    return f"{opening} are slower {onset}. A job now takes {describe_duration(slowdown.mean)}, {factor}."


def find_cut_offs(state: ListedQueue, recorded_cut_offs: Sequence[cut_offs.CutOff]) -> Iterator[Problem]:
    """Yields a problem if deploys keep interrupting the queue's events, because the grace period is too short."""
    repeated_cut_offs = cut_offs.find_repeated_cut_offs(recorded_cut_offs, state.reports, time.time())
    if not repeated_cut_offs:
        return
    first_cut_off = repeated_cut_offs[0]
    last_cut_off = repeated_cut_offs[-1]
    longest_run = max(cut_off.seconds for cut_off in repeated_cut_offs)
    event = with_name(last_cut_off.event, last_cut_off.name)
    jobs = f"job {event}"
    if first_cut_off.event != last_cut_off.event:
        jobs = f"jobs, most recently {event},"
    advised_grace = "the number of seconds that the job needs"
    if last_cut_off.limit:
        advised_grace = f"{math.ceil(last_cut_off.limit)}, the job's timeout"
    description = (
        f"Deploys have interrupted {jobs} {len(repeated_cut_offs)} times."
        f" The grace period is only {describe_duration(last_cut_off.grace)},"
        f" and the longest run had taken {describe_duration(longest_run)}. Set --grace to {advised_grace}."
    )
    yield Problem.of_queue(
        state.queue,
        level=Level.WARNING,
        state=CheckState.CUT_OFF,
        what=description,
        remedy=shell_command(t"postroom running {state.queue}"),
        count=len(repeated_cut_offs),
        since=first_cut_off.at,
    )


class _GrowingExecutor(Struct):
    """An executor whose memory keeps growing, with its consumer's name and the queues that it serves."""

    consumer: str
    process: ExecutorReport
    queues: list[str] = []


def find_memory_growth(states: Sequence[ListedQueue]) -> Iterator[Problem]:
    """Yields a problem for executors whose memory keeps growing: one for each set of queues that they serve, about
    the executor that grows fastest."""
    fastest_by_queues = {}
    for executor in sorted(_find_growing_executors(states), key=lambda executor: executor.process.growth):
        fastest_by_queues[tuple(sorted(executor.queues))] = executor
    for executor in fastest_by_queues.values():
        yield _make_memory_problem(executor)


def _find_growing_executors(states: Sequence[ListedQueue]) -> list[_GrowingExecutor]:
    executors: dict[tuple[str, int], _GrowingExecutor] = {}
    for state in states:
        for report in state.reports:
            for process in report.processes:
                if process.growth:
                    key = (report.consumer, process.pid)
                    executor = executors.setdefault(key, _GrowingExecutor(report.consumer, process))
                    executor.queues.append(report.queue)
    return list(executors.values())


def _make_memory_problem(executor: _GrowingExecutor) -> Problem:
    process = executor.process
    queues = sorted(executor.queues)
    subject = queues[0]
    if len(queues) > 1:
        subject = f"executor of {queues[0]} and {pluralize(len(queues) - 1, 'other')}"
    activity = "although it is idle"
    if process.suspects:
        activity = f"while it runs jobs of {' or '.join(process.suspects)}"
    megabytes = (process.memory or 0) / 1e6
    megabytes_per_minute = 60 * process.growth / 1e6
    description = (
        f"A worker's memory keeps growing. Process {process.pid} grows by {megabytes_per_minute:,.1f} MB a minute"
        f" {activity}. It now uses {megabytes:,.0f} MB, and belongs to the {executor.consumer}."
    )
    suspects = process.suspects or queues
    leaking_queue = suspects[0] if len(suspects) == 1 else ""
    if leaking_queue and len(queues) > 1:  # The subject names a queue that may be innocent.
        description = f"The jobs of {leaking_queue} probably leak memory. {description}"
    return Problem(
        level=Level.WARNING,
        state=CheckState.MEMORY_GROWS,
        subject=subject,
        what=description,
        remedy="postroom help memory-grows",
        queue=leaking_queue,
    )
