"""Holds a history against the promises of docs/concepts.md. It is a pure function, with one rule for each promise."""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import pairwise

from msgspec import Struct

from postroom.brokers.tables.claims import LEASE

from . import flow_checker, limits, reasons, stream_checker
from .events import HARD_TIMEOUT, Change, Event, Flow, Removal, Round, Run
from .history import CRASH, Harm, Letter, Record, Removed, result_of
from .plan import Plan
from .programs import SYNC
from .workloads import CELERY_PROCESSES

CLOCKS = 0.05
"""Seconds by which the broker's wall clock may drift from the monotonic one during a delay."""
IDLE = 60.0
"""Seconds for which a queue may stand still while an event waits and nothing is wrong. It exceeds a lease, the
longest backoff of a reconnection, and the wait for a frozen template."""
RATE_WINDOW = 4
"""The intervals between starts over which a rate is judged. One of them may be lost to a late start."""
RUNS_OF_A_TASK = 3
"""How often a Celery task with ``acks_late`` may lose its process."""


class Violation(Struct):
    rule: str
    text: str
    events: list[str]


Findings = Iterator[tuple[str, list[Event]]]
Runs = list[tuple[Event, Run]]


def check(plan: Plan, records: Sequence[Record]) -> list[Violation]:
    """``records`` must contain the final ``State``."""
    round = Round(plan, records)
    return [
        Violation(rule.__name__, text, [event.id for event in events])
        for rule in (*RULES, *flow_checker.RULES, *stream_checker.RULES)
        for text, events in rule(round)
    ]


def is_complete(plan: Plan, records: Sequence[Record]) -> bool:
    """Whether every event and flow that must have an outcome has one."""
    round = Round(plan, records)
    return not any(any(rule(round)) for rule in (lost, flow_checker.flow_lost, stream_checker.time_missed))


def lost(round: Round) -> Findings:
    """Every committed publish has its effect, or is a visible dead letter."""
    for workload in round.plan.workloads:
        for events in round.by_key(workload):
            for event in events:
                if not reasons.exists(round, event) or event.effects or event.letters or event.may_be_cancelled:
                    continue
                if not (workload.unique and any(_replaces(round, other, event) for other in events)):
                    yield "it was committed, but has no effect and is no dead letter", [event]


def phantom(round: Round) -> Findings:
    """A publish that was rolled back or refused does not run."""
    for event in round.events:
        if reasons.is_undone(round, event) and (event.runs or event.letters or event.effects):
            yield "it was never committed, but was delivered", [event]


def buried(round: Round) -> Findings:
    """An event becomes a dead letter only by its own failures, and the letter says why."""
    for event in round.events:
        failed = any(_is_last_failure(event, run) for run in event.runs)
        for letter in event.letters:
            if not letter.reason:
                yield "its dead letter gives no reason", [event]
            elif _may_be_rejected(letter) and reasons.for_a_failed_retry(round, event):
                continue
            elif not failed and not 0 < letter.crashes <= len(reasons.for_a_crash(round, event)):
                how = "had attempts left" if event.runs else "never ran"
                yield f"it {how}, but was buried: {letter.reason}", [event]


def attempts(round: Round) -> Findings:
    """Only failures and crashes count as attempts, and there are no more than ``max_attempts``. An attempt that was
    told that it is the last is not retried."""
    for event in round.events:
        for run, following in pairwise(event.runs):
            is_retried = run.outcome == "failed" and following.attempt > run.attempt
            if run.is_last and is_retried and not reasons.for_a_second_copy(round, event, following.at):
                yield f"its last attempt, number {run.attempt}, was retried", [event]
        for run in event.runs:
            failures = sum(other.outcome == "failed" and other.at < run.at for other in event.runs)
            if run.attempt > event.workload.max_attempts:
                yield f"it had attempt {run.attempt} of {event.workload.max_attempts}", [event]
                break
            if run.attempt > 1 + failures and run.attempt > 1 + failures + len(reasons.for_a_crash(round, event)):
                yield f"it had attempt {run.attempt} after {failures} failures", [event]
                break


def blame(round: Round) -> Findings:
    """An event is not charged with the end of its executor if others were running there too, unless it hangs."""
    killed = [(event, run) for event, run in _runs_of((*round.events, *round.flows)) if run.outcome == "killed"]
    together = Counter(run.pid for _, run in killed)
    for event, run in killed:
        if together[run.pid] == 1 or isinstance(event, Flow) or event.workload.is_task or event.publish.hangs:
            continue
        following = next((each for each in event.runs if each.at > run.at), None)
        until = following.at if following else math.inf
        is_charged = following.attempt > run.attempt if following else any(each.crashes for each in event.letters)
        others = [fault for fault in reasons.for_a_crash(round, event) if fault.pid != run.pid]
        if is_charged and not any(run.at < fault.until and fault.at < until for fault in others):
            yield "it was charged with a crash, although it was not running alone", [event]


def bounds(round: Round) -> Findings:
    """Across all consumers, an event fails at most ``max_attempts`` times, and ends its executor at most
    ``max_crashes`` times once it runs alone. A requeue gives it these numbers again, and so may a fault."""
    for event in round.events:
        workload = event.workload
        crashes = [fault for fault in round.faults if fault.name == CRASH and fault.how == event.id]
        failures = sum(run.outcome == "failed" for run in event.runs)
        if not crashes and failures <= workload.max_attempts:
            continue
        faults = [fault for fault in reasons.for_a_second_copy(round, event, math.inf) if fault not in crashes]
        # A kill loses an outcome but copies nothing, unless a Celery task has published its retry and runs again.
        kills = 0 if workload.acks_late else sum(fault.harm is Harm.KILL_EXECUTOR for fault in faults)
        lives = (1 + len(event.requeues)) * (1 + len(faults) - kills)
        # A batch is halved until the event is alone. Each crash of a task counts.
        among_others = 0 if workload.is_task else (workload.batch_size or 1).bit_length()
        most = RUNS_OF_A_TASK if workload.is_task else min(workload.max_crashes, workload.max_attempts)
        if failures > lives * workload.max_attempts + kills:
            yield f"it failed {failures} times, and has {workload.max_attempts} attempts", [event]
        elif len(crashes) > lives * (most + among_others) + kills:
            yield f"it ended its executor {len(crashes)} times, and may do so {most} times", [event]


def liveness(round: Round) -> Findings:
    """While no fault is at work, a queue in which an event is due does not stand still."""
    faults = [(each.at, each.until) for each in round.faults if each.name not in (CRASH, HARD_TIMEOUT)]
    for workload in round.plan.workloads:
        events = [event for event in round.events if event.workload is workload]
        runs = [(run.at, run.until) for _, run in _runs_of(events)]
        for since, until in _gaps(
            [*faults, *runs, *limits.pauses(round, workload), (round.state.at, round.state.at)], IDLE
        ):
            waiting = [event for event in events if _waits(round, event, until - IDLE, until)]
            if workload.is_task and until - since < IDLE + reasons.LOST_AFTER:
                waiting = [event for event in waiting if not reasons.for_an_orphan(round, event, since)]
            if waiting:
                seconds = until - max(since, waiting[0].publish.at)
                yield f"it was due, but {workload.queue} ran nothing for {seconds:.0f} s", waiting[:1]


def duplicate(round: Round) -> Findings:
    """Every second run that is not a retry has a documented reason, and one fault explains one of them."""
    for event in round.events:
        runs = [run for run in event.runs if run.outcome not in ("skipped", "postponed")]
        repeats: Counter[int] = Counter()
        for place, run in enumerate(runs):
            if place == 0 or _is_retry(run, runs[:place]):
                continue
            repeats[run.attempt] += 1
            copies = 1 + sum(fault.at < run.at for fault in reasons.for_a_duplicate(round, event))
            lives = 1 + sum(requeue.at < run.at for requeue in event.requeues)  # each copy may be requeued
            if repeats[run.attempt] >= copies * lives:
                yield "it ran again without a documented reason", [event]
                break


def acks_late(round: Round) -> Findings:
    """A Celery task with ``acks_late`` runs again if it loses its consumer, and with ``reject_on_worker_lost`` also
    if it loses only its executor. The rule ``duplicate`` sees to it that other tasks do not."""
    for event in round.events:
        if not event.workload.acks_late or any(_is_last_failure(event, run) for run in event.runs):
            continue
        if any(0 < each.crashes < RUNS_OF_A_TASK for each in event.letters) and not reasons.for_no_rerun(
            round, event
        ):
            yield "it has acks_late, but was buried instead of running again", [event]


def recorded(round: Round) -> Findings:
    """Postroom's history invents no success, and has every attempt that has ended, unless it admits a gap."""
    for event in round.events if round.state.recorded is not None else []:
        outcomes = (round.state.recorded or {}).get(event.id, [])
        # A run may be killed between its end and our record of that. The event of a cancellation has no run.
        may_have_succeeded = [run for run in event.runs if run.outcome in ("done", "skipped", "killed")]
        if outcomes.count("consumed") > len(may_have_succeeded) and event.cancel is None:
            yield f"the history has more successes than it had: {outcomes}", [event]
        ended = [run for run in event.runs if run.outcome in ("done", "skipped", "failed", "buried")]
        if len(outcomes) < sum(not reasons.for_no_record(round, run) for run in ended):
            yield f"the history lacks an attempt, and admits no gap: {outcomes}", [event]


def search(round: Round) -> Findings:
    """A search for an event's order finds no other event. It finds this one if it is a dead letter, or if its queue
    has ``search_by`` and the history has an attempt that was not erased."""
    for event in round.events:
        if (found := round.state.found.get(event.id)) is None:
            continue
        is_indexed = event.workload.search_by and event.runs and event.id in (round.state.recorded or {})
        may_be_erased = any(removal.call.action == "erase" for removal in event.removals)
        if others := set(found) - {event.id}:
            yield f"a search for its order has found {sorted(others)}", [event]
        elif not found and (event.letters or (is_indexed and not may_be_erased)):
            yield "a search for its order has not found it", [event]


def retry(round: Round) -> Findings:
    """``search --retry`` selects exactly the dead letter that was searched for, which then runs again."""
    for event in round.events:
        if event.retried is None:
            continue
        if others := set(event.retried.found) - {event.id}:
            yield f"its retry has also selected {sorted(others)}", [event]
        has_run = any(run.at > event.requeues[-1].at for run in event.runs)
        is_replaceable = event.workload.unique or event.may_be_cancelled
        may_have_crashed = event.retried.found and reasons.for_a_crash(round, event)
        if not (has_run or is_replaceable or may_have_crashed or reasons.for_a_void_requeue(round, event)):
            yield f"it did not run after its retry, which has found {event.retried.found}", [event]


def bystander(round: Round) -> Findings:
    """The operator selects only Ada's events, and only in the queue that was named. If a command removes others all
    the same, the rules ``lost`` and ``search`` miss them."""
    for removal in round.removals:
        found = set(removal.answer.found if removal.answer else ())
        for event in (*round.events, *round.flows):
            if event.id in found and not removal.matches(event):
                yield f"{removal.call.action} has selected it, although it does not match", [event]


def removed(round: Round) -> Findings:
    """As many events as a command reports as cancelled or dropped neither run later nor are dead letters in the end.
    After a complete erasure, that holds for all of Ada's earlier events, and the history does not find them."""
    for removal in round.removals:
        call, answer = removal.call, removal.answer
        if answer is None or reasons.is_rewound(round, call.at, answer.at):
            continue
        events = [event for event in round.events if removal in event.removals]
        survivors = [event for event in events if _survives(round, event, removal, answer)]
        found = [event for event in survivors if event.id in answer.found]
        if len(found) > max(0, len(set(answer.found)) - answer.count):
            yield f"{call.action} has reported {answer.count} of {len(set(answer.found))}, but these are left", found
        for event in events if answer.complete else []:
            if event.outcome != "committed" or event.answer is None or event.answer.at > call.at:
                continue
            if event in survivors:
                yield "it was erased, but ran later or is a dead letter", [event]
            elif event.id in round.state.of_ada and not reasons.for_a_late_record(round, event, call.at):
                yield "it was erased, but a search still finds it", [event]


def schedule(round: Round) -> Findings:
    """An event of a schedule does not run before it is due, and runs again only for a documented reason."""
    runs: Counter[str] = Counter()
    for tick in round.ticks:
        runs[tick.event] += 1
        if tick.late < -CLOCKS:
            yield f"{tick.event} ran {-tick.late:.2f} s early", []
        if runs[tick.event] > 1 and not reasons.for_a_repeated_tick(round, tick):
            yield f"{tick.event} ran again without a documented reason", []


def once(round: Round) -> Findings:
    """A worker with ``once=True`` has its effect once."""
    for event in round.events:
        if event.workload.once and event.effects > 1:
            yield f"it has its effect {event.effects} times", [event]


def order(round: Round) -> Findings:
    """With ``order_by``, an event begins only after the earlier ones of its key have ended for good. If it
    runs again after later ones, because its acknowledgement was lost, these run again too."""
    for workload in round.plan.workloads:
        for events in round.by_key(workload) if workload.ordered else []:
            for place, later in enumerate(events):
                for earlier in events[:place] if later.runs else []:
                    if not _precedes(round, earlier, later):
                        continue
                    if not _has_ended(round, earlier, later.runs[0].at):
                        yield "the second began before the first had ended", [earlier, later]
                        break
                    if _runs_last(round, earlier, later):
                        yield "the first ran again after the second, and had the last word", [earlier, later]
                        break


def limit(round: Round) -> Findings:
    """No more events of a key run at the same time than ``limit``, ``order_by`` or ``unique_by`` allow."""
    for workload in round.plan.workloads:
        most = workload.limit or int(workload.ordered or workload.unique)
        for events in round.by_key(workload) if most else []:
            yield from _over_limit(round, events, most, round.changes_of(workload, events[0].publish.key, "limit"))


def total_limit(round: Round) -> Findings:
    """No more events of all keys together run at the same time than ``total_limit`` allows."""
    for workload in round.plan.workloads:
        events = [event for event in round.events if event.workload is workload]
        changes = round.changes_of(workload, None, "total_limit")
        if workload.total_limit or changes:
            yield from _over_limit(round, events, workload.total_limit or math.inf, changes)


def pause(round: Round) -> Findings:
    """No event starts while its key is paused."""
    for event, run in _runs_of(round.events):
        changes = round.changes_of(event.workload, event.publish.key, "paused")
        if all(limits.values_in_force(round, changes, run.at, run.at, [run.node])):
            yield "it started while its key was paused", [event]


def hold(round: Round) -> Findings:
    """No event starts while a ``Retry`` holds its key or its queue."""
    for held, holder in round.holds:
        for event, run in _runs_of(event for event in round.events if event.workload.queue == held.queue):
            left = held.at + held.seconds - run.at
            if left > CLOCKS and limits.forbids(round, held, holder, event, run):
                scope = "queue" if held.key is None else "key"
                yield f"it started while {holder.event} held its {scope} for another {left:.2f} s", [event]


def control_lost(round: Round) -> Findings:
    """In the end, the broker has the last value that was set for each limit."""
    stored = {(queue, key, setting): value for queue, key, setting, value in round.state.controls}
    for name, changes in round.changes.items():
        expected = limits.values_in_force(round, changes, math.inf, math.inf, nodes=[])
        if stored.get(name) not in expected:
            yield f"{name} is {stored.get(name)}, and was set to {expected}", []


def rate(round: Round) -> Findings:
    """The events of a key start evenly spread, as ``rate`` says, unless a fault has moved or delayed them."""
    for workload in round.plan.workloads:
        for events in round.by_key(workload) if workload.rate else []:
            runs = sorted(_runs_of(events), key=lambda pair: pair[1].at)
            for (first, earlier), (last, later) in zip(runs, runs[RATE_WINDOW:], strict=False):
                faults = [
                    fault
                    for fault in round.faults
                    if fault.at < later.at and earlier.at < fault.until + round.plan.margin
                    if not set(fault.nodes).isdisjoint(round.plan.consumers)
                ]
                if any(fault.harm not in (Harm.KILL, Harm.STOP) for fault in faults):
                    continue
                # After each restart, and when the key moves to another consumer, one event may start too early.
                early = max(len(faults), earlier.node != later.node)
                changes = round.changes_of(workload, first.publish.key, "rate")
                allowed = limits.highest(round, changes, workload.rate, earlier.at, later.at)
                if later.at - earlier.at < (RATE_WINDOW - 1 - early) / allowed:
                    yield f"{RATE_WINDOW + 1} started within {later.at - earlier.at:.2f} s", [first, last]
                    break


def concurrency(round: Round) -> Findings:
    """A consumer runs no more events of a queue at a time than ``concurrency`` and ``processes`` allow. A queue that
    declares neither runs one at a time, except in a shared pool, and except a job.
    Celery's queues share a pool of their own."""
    for workload in round.plan.workloads:
        runs = _runs_of(event for event in round.events if event.workload is workload)
        for node in round.plan.consumers:
            if workload.is_job and not workload.declared:
                continue
            if workload.declared or node not in round.plan.pools or round.plan.is_apart(workload):
                total = CELERY_PROCESSES if workload.is_task else workload.declared or 1
                yield from _beyond(round, node, runs, total, workload.concurrency or 1)


def threads(round: Round) -> Findings:
    """A shared pool runs no more synchronous workers at a time than it has threads. A worker that could not start
    has left the pool for executors of its own, and so may one that is not thread-safe."""
    plan = round.plan
    sharing = [each for each in round.events if not (plan.is_apart(each.workload) or each.workload.runs_alone)]
    runs = _runs_of(each for each in sharing if not plan.is_async(each.workload))
    for flow in round.flows:
        if flow.publish.queue == SYNC:  # its children may be async
            runs += [(flow, run) for step, its in flow.steps.items() if len(step.place) == 1 for run in its]
    queues: dict[int, set[str]] = {}
    for event, run in runs:
        queues.setdefault(run.pid, set()).add(event.workload.queue)
    runs = [(e, r) for e, r in runs if len(queues[r.pid]) > 1 or not reasons.for_a_failed_start(round, e, r)]
    for node, pool in round.plan.pools.items():
        yield from _beyond(round, node, runs, pool.processes * pool.threads, pool.threads)


def thread_safety(round: Round) -> Findings:
    """No other event runs in the process of one that is not thread-safe. A batch counts as one event."""
    by_process: dict[tuple[str, int], Runs] = {}
    for event, run in _runs_of(round.events):
        by_process.setdefault((run.node, run.pid), []).append((event, run))
    for (_, pid), runs in by_process.items():
        for _, running in _more_than(1, runs):
            events = [event for event, _ in running]
            is_batch = all(event.workload is events[0].workload and event.workload.batch_size for event in events)
            if not is_batch and any(event.workload.runs_alone for event in events):
                yield f"process {pid} ran an event that is not thread-safe beside another", events


def recycle(round: Round) -> Findings:
    """No process runs more than ``recycle_events`` events of a queue, except that a batch is never divided."""
    processes: dict[tuple[str, str, int], list[Event]] = {}
    for event, run in _runs_of(round.events):
        events = processes.setdefault((event.workload.queue, run.node, run.pid), [])
        if not (event.workload.batch_size and event in events):  # the halves of a batch run again
            events.append(event)
    for (_, _, pid), events in processes.items():
        workload = events[0].workload
        if len(events) >= (most := workload.recycle_events or len(events)) + (workload.batch_size or 1):
            yield f"process {pid} ran {len(events)} events, and may run {most}", events


def time_limit(round: Round) -> Findings:
    """An event that hangs is stopped at its own time limit, and no event is interrupted long before its limit."""
    for event, run in _runs_of(round.events):
        soft, hard, usual = event.publish.timeout, event.publish.hard_timeout, event.workload.timeout
        first, last, lasted = soft or hard or usual, hard or soft or usual, run.until - run.at
        errors = ("TimeLimitReached", "SoftTimeLimit") + ("CancelledError",) * event.publish.hangs
        stopped_by = reasons.killed_by if hard else reasons.interrupted_by
        if event.publish.hangs and run.until > stopped_by(round, run, last):
            yield f"it ran for {lasted:.1f} s, and its limit is {last:g} s", [event]
        elif run.error.startswith(errors) and lasted < first - round.plan.margin:
            yield f"it was interrupted after {lasted:.1f} s, and its limit is {first:g} s", [event]


def early(round: Round) -> Findings:
    """A delayed event does not run before it is due, or before one that ``unique_by`` has merged into it."""
    for event in round.events:
        if not event.runs:
            continue
        due = min(each.publish.at + each.publish.delay for each in (event, *_merged_into(round, event)))
        if (ahead := due - event.runs[0].at) > CLOCKS:
            yield f"it ran {ahead:.2f} s early", [event]


def _merged_into(round: Round, event: Event) -> list[Event]:
    """Returns the events of the same unique key that never ran, and were published since that key's previous run."""
    if not event.workload.unique:
        return []
    began = event.runs[0].at
    same = [
        each for each in round.events if each.workload is event.workload and each.publish.key == event.publish.key
    ]
    previous = [each.publish.at for each in same if each.runs and each.runs[0].at < began]
    return [each for each in same if not each.runs and max(previous, default=0.0) <= each.publish.at < began]


def cancel(round: Round) -> Findings:
    """An event for which ``cancel_event`` returned True does not run."""
    for event in round.events:
        if event.cancel is None or event.cancelled is None or not event.cancelled.answer:
            continue
        if reasons.is_rewound(round, event.cancel.at, event.cancelled.at):
            continue
        if event.workload.once:
            if event.effects:
                yield "it was cancelled, but has its effect", [event]
            continue
        ran = any(run.at > event.cancelled.at or run.outcome == "done" for run in event.runs)
        excuses = reasons.for_a_second_copy(round, event, event.cancelled.at)
        if ran and not excuses and not reasons.for_a_void_cancellation(round, event):
            yield "it was cancelled, but ran", [event]


def result(round: Round) -> Findings:
    """With ``keep_results``, ``event_status`` knows what the worker returned, or that the event is dead."""
    for event in round.events:
        if event.workload.keep_results and reasons.exists(round, event) and not event.may_be_cancelled:
            right = [("done", result_of(event.id))] * bool(event.effects) + [("dead", None)] * bool(event.letters)
            is_skipped = event.effects and event.runs[-1].outcome == "skipped"
            may_be_back = event.requeues or reasons.for_a_lost_burial(round, event)
            if event.workload.once and is_skipped and may_be_back and reasons.for_a_crash(round, event):
                right += [("unknown", None)] * bool(right)  # it was buried after its commit, which cost its result
            is_replaced = event.workload.unique and any(
                other is not event and other.workload is event.workload and other.publish.key == event.publish.key
                for other in round.events
                if other.runs and _replaces(round, other, event)
            )
            if is_replaced and reasons.for_a_duplicate(round, event):
                right += [("unknown", None)] * bool(right)  # it lost its outcome, and then another has replaced it
                right += [("dead", None)] * bool(right and may_be_back)  # the last outcome that it has stored
            status = round.state.results.get(event.id)
            if right and status not in right:
                yield f"its status is {status}, not {right[0]}", [event]


def left(round: Round) -> Findings:
    """In the end nothing is left in the queues, the outbox and the broker's tables."""
    orphans = Counter(
        f"running in {flow.publish.queue}" for flow in round.flows if reasons.for_an_orphaned_flow(round, flow)
    )
    if counts := Counter(round.state.left) - orphans:
        yield ", ".join(f"{what}: {count}" for what, count in counts.items()), []


def process(round: Round) -> Findings:
    """Processes survive the faults of others, go on by themselves, and stop gracefully."""
    for trouble in round.troubles:
        yield f"{trouble.node} {trouble.what}", []


RULES: tuple[Callable[[Round], Findings], ...] = (
    lost,
    phantom,
    buried,
    attempts,
    blame,
    bounds,
    liveness,
    duplicate,
    acks_late,
    recorded,
    search,
    retry,
    bystander,
    removed,
    schedule,
    once,
    order,
    limit,
    total_limit,
    pause,
    hold,
    control_lost,
    rate,
    concurrency,
    threads,
    thread_safety,
    recycle,
    time_limit,
    early,
    cancel,
    result,
    left,
    process,
)


def _runs_of(events: Iterable[Event]) -> Runs:
    return [(event, run) for event in events for run in event.runs]


def _gaps(spans: list[tuple[float, float]], least: float) -> Iterator[tuple[float, float]]:
    """Yields the times between these spans that are at least so long."""
    covered = -math.inf
    for since, until in sorted(spans):
        if since - covered >= least:
            yield covered, since
        covered = max(covered, until)


def _waits(round: Round, event: Event, since: float, until: float) -> bool:
    """Whether the event was certainly due throughout this time, and had yet to run for the first time."""
    if event.answer is None or not reasons.exists(round, event) or event.may_be_cancelled:
        return False
    if event.publish.delay and round.plan.broker == "rabbitmq":  # after a restart it may be three minutes late
        ends = [each.until for each in round.faults if each.harm is Harm.DISCONNECT and each.at < until]
        if any(since < max(end, event.answer.at + event.publish.delay) + 180 for end in ends):
            return False
    is_unstarted = event.runs[0].at >= until if event.runs else not (event.letters or event.workload.unique)
    return is_unstarted and event.answer.at + event.publish.delay <= since


def _more_than(most: int, runs: Runs) -> Iterator[tuple[float, Runs]]:
    """Yields each moment at which a run begins and more than ``most`` are running, with those runs."""
    running: Runs = []
    for event, run in sorted(runs, key=lambda pair: pair[1].at):
        running = [*(pair for pair in running if pair[1].until > run.at), (event, run)]
        if len(running) > most:
            yield run.at, running


def _over_limit(round: Round, events: list[Event], declared: float, changes: list[Change]) -> Findings:
    """Finds the starts that exceed the limit in force. Running events go on when a limit is lowered."""
    for moment, running in _more_than(1, _runs_of(events)):
        most = limits.highest(round, changes, declared, moment, moment)
        if len(running) <= most:
            continue
        counted = [event for event, run in running if not reasons.for_an_overlap(round, event, run, moment)]
        if len(counted) > most:
            yield f"{len(counted)} ran at the same time, and {most} may", counted


def _beyond(round: Round, node: str, runs: Runs, total: int, each: int) -> Findings:
    """Finds more than ``each`` runs at a time in one executor of the node, or more than ``total`` in all of them.
    One suspect may run in addition, alone in its executor, and so may the executors that a reload has replaced."""
    for _, running in _more_than(min(total, each), [pair for pair in runs if pair[1].node == node]):
        pids = Counter(run.pid for _, run in running)
        events = [event for event, _ in running]
        if max(pids.values()) > each:
            yield f"an executor of {node} ran {max(pids.values())} at the same time, and may run {each}", events
        elif len(running) > (most := total * (1 + reasons.for_more_pools(round, running[0][1], running[-1][1]))):
            # RabbitMQ counts a redelivery whenever a removal reads an event, and two of them make it a suspect.
            was_read = round.plan.broker == "rabbitmq" and bool(round.removals)
            suspect = any(
                pids[run.pid] == 1 and (was_read or reasons.for_a_suspect(round, event, run))
                for event, run in running
            )
            if len(running) > most + suspect:
                yield f"{node} ran {len(running)} at the same time, and may run {total}", events


def _replaces(round: Round, other: Event, event: Event) -> bool:
    """Whether, with ``unique_by``, another event of the key has run in the place of this one."""
    if event.workload.keeps_first and other.runs and (other.effects or other.letters):
        ended = other.runs[-1].until + round.plan.margin  # a fault may delay its acknowledgement
        faults = (fault for fault in round.faults if fault.at < ended)
        return event.publish.at < max([ended, *(fault.until + round.plan.margin + LEASE for fault in faults)])
    if other.runs:
        return bool(other.effects or other.letters) and other.runs[-1].at > event.publish.at
    return bool(other.letters) and (other.answer is None or other.answer.at > event.publish.at)


def _survives(round: Round, event: Event, removal: Removal, answer: Removed) -> bool:
    """Whether the event has escaped the removal without a documented reason."""
    was_done = removal.call.action == "cancel" and any(run.outcome == "done" for run in event.runs)
    if not (was_done or event.letters or any(run.until > answer.at for run in event.runs)):
        return False
    if removal.call.action == "erase" and reasons.is_requeued_between(round, event, removal.call.at, answer.at):
        return False
    return not reasons.for_a_second_copy(round, event, answer.at)


def _may_be_rejected(letter: Letter) -> bool:
    """Whether Celery may have rejected the task. A burial that follows a report lacks the original reason."""
    is_reported = "had lost its connection" in letter.reason and not letter.crashes
    return is_reported or "has rejected its message" in letter.reason


def _is_last_failure(event: Event, run: Run) -> bool:
    return run.outcome == "buried" or (run.outcome == "failed" and reasons.is_last_attempt(event, run))


def _is_retry(run: Run, before: list[Run]) -> bool:
    """Whether this is the first run of its attempt, and the attempt before it has failed."""
    return all(other.attempt != run.attempt for other in before) and any(
        other.attempt == run.attempt - 1 and other.outcome == "failed" for other in before
    )


def _precedes(round: Round, earlier: Event, later: Event) -> bool:
    """Whether the two have an order. A publish outside a transaction may overtake what waits in the outbox."""
    first, second = earlier.publish, later.publish
    if earlier.answer is None or earlier.outcome != "committed" or not reasons.exists(round, earlier):
        return False
    if first.transaction and not second.transaction and not round.plan.shared:
        return False
    return earlier.answer.at < second.at or first.node == second.node


def _runs_last(round: Round, earlier: Event, later: Event) -> bool:
    runs = [run for run in earlier.runs if run.outcome == "done" and run.at > later.runs[-1].at]
    if earlier.requeues or later.may_be_cancelled or later.letters or not reasons.exists(round, later):
        return False
    return any(not reasons.for_a_late_repeat(round, earlier, run) for run in runs)


def _has_ended(round: Round, event: Event, moment: float) -> bool:
    """Whether later events of its key need not wait for this one any more."""
    if event.may_be_cancelled or any(run.at < moment and _is_final(event, run) for run in event.runs):
        return True
    # A crash has made it a dead letter, at a time that the history does not show. A failover may have undone that.
    crashes = [run for run in event.runs if run.outcome == "killed" and run.until < moment]
    if any(reasons.is_last_attempt(event, run) and reasons.is_rewound(round, run.until, moment) for run in crashes):
        return True
    requeued = min((requeue.at for requeue in event.requeues), default=float("inf"))
    return bool(event.letters or event.requeues) and not any(moment < run.at < requeued for run in event.runs)


def _is_final(event: Event, run: Run) -> bool:
    return run.outcome in ("done", "skipped") or _is_last_failure(event, run)
