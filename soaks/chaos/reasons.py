"""The exceptions that docs/reference/public-interface.md makes: which faults may explain what happened to an event.

A fault explains something only if it hit a process that could have had this event at that time.
"""

from collections.abc import Container

from .events import HARD_TIMEOUT, Event, Flow, Round, Run
from .history import CRASH, Fault, Harm, Ticked

RABBITMQ_WAITS = 3.0
"""Seconds for which the keys of a lost consumer wait there."""
LAST_PUBLISHES = 2.0
"""Seconds for which a process that is stopped waits at least for what it is relaying. After that the relay dies."""
ON_BURIED_WAIT = 10.0
"""Seconds for which a burial waits at most for the application's hook."""
ANSWER_TIMEOUT = 2.0
"""Seconds for which a cancellation waits for the answer of the consumer that holds its event."""
LOST_AFTER = 60.0
"""Seconds for which a redelivered Celery task that had started waits for a report from its consumer."""
REPORT_DELAY = 2.0
"""Seconds within which a connected consumer reports on such a task, and the one that holds it reads the report."""
HEARTBEAT_INTERVAL = 10.0
"""Seconds between two reports on a task that keeps running."""
LOSES_CLAIMS = (Harm.DISCONNECT, Harm.SILENCE, Harm.EXPIRE, Harm.REWIND)
"""The harms after which a consumer may go on with an event that the broker has given to another."""


def for_a_duplicate(round: Round, event: Event) -> list[Fault]:
    """The faults that may each have caused one more run of the event."""
    faults = for_a_second_copy(round, event, float("inf"))
    repeating = [fault for fault in faults if not event.workload.is_task or _repeats_a_task(round, fault, event)]
    if not event.workload.acks_late:
        return repeating
    # A task that has lost its executor is delivered again to be buried, and that consumer may be lost in turn.
    deaths = [fault.at for fault in faults if fault not in repeating and _kills_only_an_executor(fault)]
    return repeating + [
        fault
        for fault in round.faults
        if fault.harm in (Harm.KILL, *LOSES_CLAIMS) and fault not in repeating
        if not _is_reported(round, fault, event)
        if any(
            death < fault.until and fault.at < settled(round, node, death + ON_BURIED_WAIT)
            for death in deaths
            for node in round.plan.consumers
            if node in fault.nodes
        )
    ]


def for_no_rerun(round: Round, event: Event) -> bool:
    """Whether a task with ``acks_late`` may have been buried after a crash: it was killed at its time limit, or it
    lacks ``reject_on_worker_lost`` and has lost only its executor."""
    if event.publish.hangs and event.publish.hard_timeout:
        return True
    return not event.workload.reject_on_worker_lost and any(map(_kills_only_an_executor, for_a_crash(round, event)))


def for_a_second_copy(round: Round, event: Event, moment: float) -> list[Fault]:
    """The faults by which the event may have existed twice at ``moment``, or have come back after it was done."""
    earlier = [run for run in event.runs if run.at < moment]
    return [
        fault
        for fault in round.faults
        if _repeats_its_publish(round, fault, event) or any(_voids(round, fault, event, run) for run in earlier)
    ]


def for_a_crash(round: Round, event: Event) -> list[Fault]:
    """The faults that may each have counted as a crash of the event."""
    return [fault for fault in round.faults if _may_count_as_crash(round, fault, event)]


def for_an_orphan(round: Round, event: Event, moment: float) -> list[Fault]:
    """The faults before ``moment`` after which a Celery task may wait for ``LOST_AFTER``, because no report comes."""
    return [each for each in for_a_crash(round, event) if each.harm is not Harm.KILL_EXECUTOR and each.at <= moment]


def is_last_attempt(event: Event, run: Run) -> bool:
    return run.is_last or run.attempt >= event.workload.max_attempts


def for_a_lost_burial(round: Round, event: Event) -> list[Fault]:
    """The faults that may have come between the decision to bury the event for a crash and its dead letter."""
    killed = [run for run in event.runs if run.outcome == "killed"]
    if len(killed) < event.workload.max_crashes and not any(is_last_attempt(event, run) for run in killed):
        return []
    harms = (Harm.KILL, *LOSES_CLAIMS)
    return [
        fault
        for fault in round.faults
        if fault.harm in harms and any(_voids(round, fault, event, run) for run in killed)
    ]


def for_a_failed_retry(round: Round, event: Event) -> list[Fault]:
    """The faults that may have kept a Celery task from publishing its retry, whereupon Celery rejects the task."""
    return [
        fault
        for run in event.runs
        if event.workload.is_task and run.outcome == "failed"
        for fault in round.faults
        if fault.harm in (Harm.DISCONNECT, Harm.SILENCE) and run.node in fault.nodes
        if fault.at < settled(round, run.node, run.until) and run.until < fault.until
    ]


def for_an_overlap(round: Round, event: Event, run: Run, moment: float) -> list[Fault]:
    """The faults that let other consumers ignore this run at ``moment``, in a queue with order or limits."""
    return [
        fault
        for fault in round.faults
        if fault.at < moment and _voids(round, fault, event, run) and _may_overlap(round, fault, run, moment)
    ]


def for_a_suspect(round: Round, event: Event, run: Run) -> list[Fault]:
    """The faults after which this run may have been in the executor for suspects, which is not part of the pool."""
    return [
        fault
        for fault in round.faults
        if fault.harm not in (Harm.STALL, Harm.STOP, Harm.RELOAD)
        and fault.at < run.at
        and any(event.publish.at < settled(round, node, fault.until) for node in fault.nodes)
    ]


def for_a_failed_start(round: Round, event: Event, run: Run) -> list[Fault]:
    """The outages, since this run's consumer began, in which a worker that needs the table of results may have failed
    to start."""
    if not (event.workload.keep_results or isinstance(event, Flow)):
        return []
    earlier = [fault for fault in round.faults if run.node in fault.nodes and fault.until < run.at]
    began = max((fault.until for fault in earlier if fault.harm in (Harm.KILL, Harm.STOP)), default=0.0)
    outages = Harm.DISCONNECT, Harm.SILENCE, Harm.REWIND
    return [fault for fault in earlier if fault.harm in outages and began < fault.until]


def for_more_pools(round: Round, earlier: Run, later: Run) -> int:
    """How many reloads may have come between two runs on one node. Each of them starts another pool."""
    reloads = [fault.at for fault in round.faults if fault.harm is Harm.RELOAD and earlier.node in fault.nodes]
    return sum(at < later.at and earlier.at < settled(round, earlier.node, at) for at in reloads)


def interrupted_by(round: Round, run: Run, limit: float) -> float:
    """When the run's consumer has certainly enforced this time limit."""
    return settled(round, run.node, run.at + limit, (Harm.STALL, Harm.EXPIRE))


def killed_by(round: Round, run: Run, limit: float) -> float:
    """When the run's consumer has certainly enforced this hard time limit. It waits for the Celery tasks that have
    started on other threads of the executor, as long as they are within their own hard limits."""
    noticed = interrupted_by(round, run, limit)
    ends = [
        min(other.until, other.at + (event.publish.hard_timeout or float("inf")))
        for event in round.events
        if event.workload.is_task
        for other in event.runs
        if other is not run and (other.node, other.pid) == (run.node, run.pid) and other.at < noticed
    ]
    return max([noticed, *(interrupted_by(round, run, end - run.at) for end in ends)])


def for_a_late_repeat(round: Round, event: Event, run: Run) -> list[Fault]:
    """The faults that let an event of an ordered queue run after a later one of its key has begun."""
    published_again = [fault for fault in round.faults if _repeats_its_publish(round, fault, event)]
    return published_again + for_an_overlap(round, event, run, run.at)


def for_a_repeated_step(round: Round, flow: Flow, earlier: list[Run], run: Run) -> list[Fault]:
    """The faults that may each have caused one more run of a step: they may have come between an ``earlier`` run and
    its checkpoint, or have duplicated the step's event so that two consumers hold it at once."""
    is_concurrent = any(run.at < settled(round, other.node, other.until) for other in earlier)
    return [
        fault
        for fault in round.faults
        if fault.at < run.at
        and (
            any(_voids_a_step(round, fault, flow, other) for other in earlier)
            or (is_concurrent and _may_duplicate_an_event(round, fault, flow))
        )
    ]


def for_a_lost_flow(round: Round, flow: Flow, run: Run) -> list[Fault]:
    """The faults by which this run may have ended after another consumer had taken its flow over."""
    return [
        fault
        for fault in round.faults
        if fault.harm in LOSES_CLAIMS and fault.at < run.until and _voids(round, fault, flow, run)
        if run.at < fault.until + round.plan.margin
    ]


def for_a_revived_parent(round: Round, earlier: list[Run], run: Run) -> list[Fault]:
    """The faults that may have undone the burial of a flow whose child or parallel step was buried in an ``earlier``
    run. The history does not show which consumer had the parent. Its redelivery acts like a requeue."""
    return [
        fault
        for fault in round.faults
        if fault.harm in (Harm.KILL, *LOSES_CLAIMS) and fault.at < run.at
        if any(
            other.until < fault.until and fault.at < _outcome_stored(round, node, other)
            for other in earlier
            for node in round.plan.consumers
            if other.outcome == "buried" and node in fault.nodes
        )
    ]


def for_a_late_step(round: Round, runs: list[Run], later: Run, run: Run) -> list[Fault]:
    """The faults that let this one of a step's ``runs`` start after the run of a ``later`` step. A failover has lost
    the checkpoint, or the consumer had lost its event and started the step before it could notice."""
    stored_by = min(later.at, settled(round, runs[0].node, runs[0].until))
    return [
        fault
        for fault in round.faults
        if (fault.harm is Harm.REWIND and fault.at < stored_by and runs[0].at < fault.until)
        or (fault.harm in LOSES_CLAIMS and run.node in fault.nodes and fault.at < later.at < run.at < fault.until + 1)
    ]


def for_a_step_after_its_compensation(round: Round, flow: Flow, run: Run) -> list[Fault]:
    """The freezes during which the consumer of this run could not answer the flow's cancellation, which has then
    taken the flow over, because RabbitMQ does not show that a consumer holds it. The consumer started the step before
    it could notice."""
    return [
        fault
        for fault in (round.faults if round.plan.broker == "rabbitmq" else [])
        if fault.harm is Harm.STALL and run.node in fault.nodes and fault.until - fault.at >= ANSWER_TIMEOUT
        if flow.cancel is not None and flow.cancel.at < fault.until and fault.at < run.at < fault.until + 1
    ]


def for_a_lost_cancellation(round: Round, flow: Flow, run: Run) -> bool:
    """Whether a failover or restore that began before this run may have undone the flow's cancellation."""
    if flow.cancel is None:
        return False
    return is_rewound(round, flow.cancel.at, min(run.at, flow.cancelled.at) if flow.cancelled else run.at)


def for_a_second_start(round: Round, flow: Flow) -> list[Fault]:
    """The faults by which a flow that was cancelled before it began may have been published again."""
    assert flow.cancel is not None
    has_begun = any(run.at < flow.cancel.at for run in flow.runs)
    return [] if has_begun else [fault for fault in round.faults if _repeats_its_publish(round, fault, flow)]


def for_a_void_cancellation(round: Round, event: Event) -> list[Fault]:
    """The faults that may have ended a consumer on RabbitMQ between its answer and its acknowledgement."""
    assert event.cancel is not None
    assert event.cancelled is not None
    return [
        fault
        for fault in (round.faults if round.plan.broker == "rabbitmq" else [])
        if fault.harm in (Harm.KILL, *LOSES_CLAIMS) and event.cancel.at < fault.until
        if any(
            fault.at < settled(round, node, event.cancelled.at)
            for node in round.plan.consumers
            if node in fault.nodes
        )
    ]


def for_an_orphaned_flow(round: Round, flow: Flow) -> list[Fault]:
    """The faults by which a consumer may have begun the flow after its event was taken from it and cancelled. Only
    RabbitMQ allows that, because it cannot tell whether an event still exists."""
    if round.plan.broker != "rabbitmq":
        return []
    if flow.cancelled is None or not flow.cancelled.answer or any(run.at < flow.cancelled.at for run in flow.runs):
        return []
    return [
        fault
        for fault in round.faults
        if fault.harm in LOSES_CLAIMS and flow.publish.at < fault.until and fault.at < flow.cancelled.at
        if flow.cancelled.at < fault.until + round.plan.margin and set(fault.nodes) & set(round.plan.consumers)
    ]


def for_an_unnoticed_cancellation(round: Round, flow: Flow, run: Run) -> list[Fault]:
    """The faults by which the consumer of this run was executing the flow when it was cancelled, although the broker
    had taken the flow's event back."""
    assert flow.cancelled is not None
    return [
        fault
        for fault in round.faults
        if fault.harm in LOSES_CLAIMS and run.node in fault.nodes and flow.publish.at < fault.until
        if fault.at < flow.cancelled.at and run.at < fault.until + round.plan.margin
    ]


def for_a_repeated_tick(round: Round, tick: Ticked) -> list[Fault]:
    """The faults that may have published an event of the schedule again, or have voided an earlier run of it."""
    due = tick.at - tick.late
    return [
        fault
        for fault in round.faults
        if fault.harm not in (Harm.STALL, Harm.RELOAD)
        and fault.at < tick.at
        and due < fault.until + round.plan.margin
    ]


def for_a_void_requeue(round: Round, event: Event) -> list[Fault]:
    """The faults that may have ended the command that requeues an event, or have undone its work."""
    harms = (Harm.KILL, *LOSES_CLAIMS)
    began = event.requeues[-1].at
    return [
        fault
        for fault in round.faults
        if fault.harm in harms
        and any(
            began < fault.until + round.plan.margin and fault.at < settled(round, node, began) for node in fault.nodes
        )
    ]


def for_a_late_record(round: Round, event: Event, moment: float) -> bool:
    """Whether a consumer may have written an attempt of the event to Postroom's history only after ``moment``."""
    return bool(for_a_crash(round, event)) or any(moment < settled(round, run.node, run.until) for run in event.runs)


def is_caused_by_another(fault: Fault, event: Event) -> bool:
    """Whether the fault is the end of an executor at the hands of another event."""
    return fault.name in (CRASH, HARD_TIMEOUT) and fault.how != event.id


def is_requeued_between(round: Round, event: Event, began: float, ended: float) -> bool:
    """Whether a requeue may have published the event between these times. It was done if a run has followed it."""
    return any(
        requeue.at < ended and not any(requeue.at < run.at < began for run in event.runs)
        for requeue in event.requeues
    )


def for_a_missed_notification(round: Round, notification: Event, deadline: float) -> list[Fault]:
    """The faults that may have hidden a notification in the outbox from a timeout: the application's database was
    unavailable."""
    if round.plan.shared or round.plan.database == "sqlite" or not notification.publish.transaction:
        return []
    return [
        fault
        for fault in round.faults
        if fault.harm is Harm.DISCONNECT and fault.nodes == round.plan.nodes and notification.publish.at < fault.until
    ]


def exists(round: Round, event: Event) -> bool:
    """Whether the event was certainly committed, and no failover has undone that."""
    return event.id in round.state.committed or (event.outcome == "committed" and not _may_be_lost(round, event))


def is_undone(round: Round, event: Event) -> bool:
    """Whether the event was certainly never committed."""
    return event.outcome in ("rolled back", "refused") or (
        event.publish.transaction and event.id not in round.state.committed and not _may_be_lost(round, event)
    )


def is_rewound(round: Round, began: float, ended: float) -> bool:
    """Whether a failover or restore may have undone what was committed between these times."""
    return any(fault.harm is Harm.REWIND and fault.at < ended and began < fault.until for fault in round.faults)


def _may_be_lost(round: Round, event: Event) -> bool:
    return is_rewound(round, event.publish.at, event.answer.at if event.answer else float("inf"))


def _voids_a_step(round: Round, fault: Fault, flow: Flow, run: Run) -> bool:
    """Whether the fault may have come between this run and its checkpoint. A stop does so only after its grace."""
    if fault.harm is Harm.STOP:
        was_running = run.at < fault.until and fault.at < settled(round, run.node, run.until)
        return was_running and run.node in fault.nodes and fault.until - fault.at >= round.plan.grace(run.node)
    return _voids(round, fault, flow, run)


def _may_duplicate_an_event(round: Round, fault: Fault, flow: Flow) -> bool:
    """Whether the fault may have come between the publish of one of the flow's events and the record of it."""
    if _repeats_its_publish(round, fault, flow):
        return True
    harms_a_consumer = not set(fault.nodes).isdisjoint(round.plan.consumers)
    return (
        harms_a_consumer and fault.harm not in (Harm.STALL, Harm.STOP, Harm.RELOAD) and flow.publish.at < fault.until
    )


def _voids(round: Round, fault: Fault, event: Event, run: Run) -> bool:
    """Whether the fault may have kept the outcome of this run from the broker."""
    if run.node not in fault.nodes or (fault.harm is Harm.KILL_EXECUTOR and run.pid != fault.pid):
        return False
    if _is_our_kill_of_another(round, fault, event):
        return False
    has_ended_it = fault.harm is Harm.KILL_EXECUTOR and run.outcome == "killed"  # however long it was silent
    if fault.at > _outcome_stored(round, run.node, run) and not has_ended_it:
        return False
    match fault.harm:
        case Harm.KILL:
            return run.at < fault.until + 1
        case Harm.KILL_EXECUTOR:  # ``Event.done`` outlives it
            return not (event.workload.batch_size and run.outcome == "done")
        case Harm.STOP:  # its grace was over
            was_cut_off = run.outcome == "killed" or run.error.startswith(("ShuttingDown", "CancelledError"))
            return was_cut_off and run.at < fault.until and fault.at < run.until + round.plan.margin
        case Harm.DISCONNECT | Harm.SILENCE | Harm.EXPIRE | Harm.REWIND:
            # The run may begin after the fault, because executors get their events in lists.
            return event.publish.at < fault.until
    return False


def _repeats_a_task(round: Round, fault: Fault, event: Event) -> bool:
    """Whether a fault that may repeat any other event may also repeat this Celery task. See "What differs" in
    docs/migrate/celery.md."""
    if fault.harm is Harm.REWIND or _repeats_its_publish(round, fault, event):
        return True
    if fault.harm is Harm.STOP and "--grace" not in round.plan.flags(fault.nodes[0]):  # it waits for the task
        return False
    if _spares_a_task(fault, event):
        return False
    if event.workload.acks_late and not _is_reported(round, fault, event):
        return event.workload.reject_on_worker_lost or not _kills_only_an_executor(fault)
    was_delayed = event.publish.delay or any(run.attempt > 1 for run in event.runs)
    return bool(was_delayed) and round.plan.broker == "rabbitmq" and fault.harm is Harm.DISCONNECT


def _is_reported(round: Round, fault: Fault, event: Event) -> bool:
    """Whether the fault has only broken connections, and each consumer that may have had this Celery task has lived
    on and come back in time to report on it. Such a fault neither loses nor repeats the task."""
    if not event.workload.is_task or fault.harm not in (Harm.DISCONNECT, Harm.SILENCE, Harm.EXPIRE):
        return False
    runs = [run for run in event.runs if _voids(round, fault, event, run)]
    for node in set(fault.nodes).intersection(round.plan.consumers):
        back = settled(round, node, fault.until + REPORT_DELAY, (Harm.STALL, *LOSES_CLAIMS))
        its = [run for run in runs if run.node == node and run.at < back]
        if its and fault.name in ("crash_broker", "move", "cut_over") and round.plan.broker == "postgresql":
            return False  # The consumer cannot tell these from a failover, so it discards the outcomes of its runs.
        if back - fault.at >= LOST_AFTER - HEARTBEAT_INTERVAL or any(run.outcome == "killed" for run in its):
            return False
        reported = max([back, *(_outcome_stored(round, node, run) + REPORT_DELAY for run in its)])
        ends = [each for each in round.faults if each.harm in (Harm.KILL, Harm.STOP) and node in each.nodes]
        if any(fault.at < end.until and end.at < reported for end in ends):
            return False
    return True


def _is_our_kill_of_another(round: Round, fault: Fault, event: Event) -> bool:
    """Whether the fault is the kill of another overdue event that has no ``hard_timeout``. The user has not asked for
    that kill, so it must wait for this event."""
    if fault.name != HARD_TIMEOUT or fault.how == event.id:
        return False
    return not any(overdue.id == fault.how and overdue.publish.hard_timeout for overdue in round.events)


def _spares_a_task(fault: Fault, event: Event) -> bool:
    """Whether the fault is the kill at another event's hard time limit, which waits for this Celery task."""
    return event.workload.is_task and fault.name == HARD_TIMEOUT and fault.how != event.id


def _kills_only_an_executor(fault: Fault) -> bool:
    """Whether the fault kills an executor, and is not its consumer's doing."""
    return fault.harm is Harm.KILL_EXECUTOR and fault.name != HARD_TIMEOUT


def _may_overlap(round: Round, fault: Fault, run: Run, moment: float) -> bool:
    """See "Order when a consumer is lost"."""
    if fault.harm in (Harm.EXPIRE, Harm.REWIND):
        return True
    if fault.harm is Harm.KILL:  # its executors end a moment after it
        return run.until < fault.until + 1
    if round.plan.broker != "rabbitmq":  # the others wait for longer than a short freeze lasts
        return False
    if fault.harm is Harm.DISCONNECT and moment >= fault.at + RABBITMQ_WAITS:
        # The consumer has only a second to spare, which a freeze or a busy machine can take.
        stalls = [each for each in round.faults if each.harm is Harm.STALL and run.node in each.nodes]
        noticed = max([fault.until, *(each.until for each in stalls if each.at < fault.until + RABBITMQ_WAITS)])
        return run.until < noticed + RABBITMQ_WAITS + 2
    return fault.harm is Harm.SILENCE


def _repeats_its_publish(round: Round, fault: Fault, event: Event) -> bool:
    """Whether the fault may have come between a publish from the outbox and the deletion of its row."""
    if round.plan.shared or not event.publish.transaction or event.publish.at > fault.until:
        return False
    cut_short = fault.harm is Harm.STOP and fault.until - fault.at > LAST_PUBLISHES
    if fault.harm not in (Harm.KILL, Harm.DISCONNECT, Harm.SILENCE) and not cut_short:
        return False
    relayed = event.runs[0].at if event.runs else fault.at
    relays = {event.publish.node, *round.plan.relays, *round.plan.consumers}  # a publisher relays its own events
    return any(fault.at < settled(round, node, relayed) for node in relays.intersection(fault.nodes))


def _may_count_as_crash(round: Round, fault: Fault, event: Event) -> bool:
    if is_caused_by_another(fault, event) and not event.workload.is_task:
        return False  # only an event that was running alone is blamed
    if _is_reported(round, fault, event) or _spares_a_task(fault, event):
        return False
    done = not isinstance(event, Flow) and any(run.outcome == "done" and run.until < fault.at for run in event.runs)
    if fault.harm is Harm.KILL_EXECUTOR and event.publish.at < fault.until and not done:
        return True  # the executor may have started the event, and have died before the worker recorded that
    if fault.harm in (Harm.KILL, *LOSES_CLAIMS) and not set(fault.nodes).isdisjoint(round.plan.consumers):
        # The broker records the start of a task, or of a suspect, before an executor gets it.
        if event.workload.is_task and all(run.outcome == "failed" for run in event.runs if run.at < fault.at):
            went_on = not event.workload.acks_late and any(run.at > fault.until for run in event.runs)
            if event.publish.at < fault.until and (not went_on or event.requeues or event.publish.transaction):
                return True
        killed = [run for run in event.runs if run.outcome == "killed" and run.until < fault.at]
        causes = (
            [each for each in round.faults if each.harm is not Harm.STOP and each.at < fault.at] if killed else []
        )
        if not done and any(_voids(round, cause, event, run) for cause in causes for run in killed):
            return True
        # A task whose acknowledgement was lost is marked as started again, even if it is only going to be buried.
        losses = [each for each in round.faults if each.harm in (Harm.KILL, *LOSES_CLAIMS) and each.at < fault.at]
        if event.workload.is_task and any(_voids(round, loss, event, run) for loss in losses for run in event.runs):
            return True
    # A Celery task without ``acks_late`` counts as lost even if the end of a grace period has interrupted it.
    is_harmless = fault.harm is Harm.STOP and (not event.workload.is_task or event.workload.acks_late)
    is_harmless |= fault.harm is Harm.STOP and "--grace" not in round.plan.flags(fault.nodes[0])
    return not is_harmless and any(_voids(round, fault, event, run) for run in event.runs)


def _outcome_stored(round: Round, node: str, run: Run) -> float:
    """When this node has certainly stored what follows from the run. A burial waits for ``on_buried``."""
    reported = settled(round, node, run.until)
    if round.plan.on_buried is None or run.outcome == "done":
        return reported
    return settled(round, node, reported + ON_BURIED_WAIT)


def settled(round: Round, node: str, moment: float, harms: Container[Harm] = tuple(Harm)) -> float:
    """When the broker certainly knows what the node did at ``moment``. Faults that hold the node up put that off."""
    deadline = moment + round.plan.margin
    locks_all = "sqlite" in (round.plan.broker, round.plan.database)  # a frozen process may hold the file's lock
    for fault in round.faults:
        if fault.at >= deadline:
            break
        holds_up = node in fault.nodes or (locks_all and fault.harm in (Harm.STALL, Harm.EXPIRE))
        if holds_up and fault.harm in harms:
            deadline = max(deadline, fault.until + round.plan.margin)
    return deadline


def for_no_record(round: Round, run: Run) -> bool:
    """Whether Postroom's history may lack this run: it admits a gap, or its database was out of reach or has lost
    writes, which a consumer that then ends cannot record. A consumer that is stalled learns of an outcome late."""
    faults = [fault for fault in round.faults if fault.at - 2 < run.until < fault.until + 2]
    if any(fault.harm in (Harm.REWIND, Harm.SILENCE) for fault in faults):
        return True
    late = 1.0 + sum(fault.until - fault.at for fault in faults if fault.harm in (Harm.STALL, Harm.EXPIRE))
    return any(since - late <= run.until <= until + late for since, until in round.state.gaps)
