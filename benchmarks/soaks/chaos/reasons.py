"""The exceptions that docs/concepts.md makes: which faults may explain what happened to an event.

A fault explains something only if it hit a process that could have had this event at that time.
"""

from .events import Event, Round, Run
from .history import Fault, Harm

MARGIN = 5.0
"""Seconds within which an undisturbed process has told the broker what it did, or has noticed a fault. It usually
takes milliseconds."""


def for_a_duplicate(round: Round, event: Event) -> list[Fault]:
    """The faults that may each have caused one more run of the event."""
    return for_a_second_copy(round, event, float("inf"))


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


def for_an_overlap(round: Round, event: Event, run: Run, moment: float) -> list[Fault]:
    """The faults that let other consumers ignore this run at ``moment``, in a queue with order or limits."""
    harms = {Harm.EXPIRE, Harm.REWIND}
    if round.plan.broker == "rabbitmq":  # it hands the events on as soon as the connection is gone
        harms.add(Harm.DISCONNECT)
    return [
        fault
        for fault in round.faults
        if fault.at < moment
        and _voids(round, fault, event, run)
        # The executors of a killed consumer end a moment after it.
        and (fault.harm in harms or (fault.harm is Harm.KILL and run.until < fault.until + 1))
    ]


def is_rewound(round: Round, began: float, ended: float) -> bool:
    """Whether a failover or restore may have undone what was committed between these times."""
    return any(fault.harm is Harm.REWIND and fault.at < ended and began < fault.until for fault in round.faults)


def _voids(round: Round, fault: Fault, event: Event, run: Run) -> bool:
    """Whether the fault may have kept the outcome of this run from the broker."""
    if run.node not in fault.nodes or fault.at > _settled(round, run.node, run.until):
        return False
    match fault.harm:
        case Harm.KILL:
            return run.at < fault.until + 1
        case Harm.KILL_EXECUTOR:
            return run.pid == fault.pid
        case Harm.STOP:  # its grace was over
            return run.outcome == "killed" and run.at < fault.until and fault.at < run.until + MARGIN
        case Harm.DISCONNECT | Harm.EXPIRE | Harm.REWIND:  # the run may begin later: executors get events in lists
            return event.publish.at < fault.until
    return False


def _repeats_its_publish(round: Round, fault: Fault, event: Event) -> bool:
    """Whether the fault may have come between a publish from the outbox and the deletion of its row."""
    if round.plan.shared or not event.publish.transaction or event.publish.at > fault.until:
        return False
    if fault.harm not in (Harm.KILL, Harm.DISCONNECT):
        return False
    relayed = event.runs[0].at if event.runs else fault.at
    relays = {event.publish.node, *round.plan.relays}  # a publisher relays its own events
    return any(fault.at < _settled(round, node, relayed) for node in relays.intersection(fault.nodes))


def _may_count_as_crash(round: Round, fault: Fault, event: Event) -> bool:
    done = any(run.outcome == "done" and run.until < fault.at for run in event.runs)
    if fault.harm is Harm.KILL_EXECUTOR and event.publish.at < fault.until and not done:
        return True  # the executor may have started the event, and have died before the worker recorded that
    return fault.harm is not Harm.STOP and any(_voids(round, fault, event, run) for run in event.runs)


def _settled(round: Round, node: str, moment: float) -> float:
    """When the broker certainly knows what the node did at ``moment``. Faults that hold the node up put that off."""
    deadline = moment + MARGIN
    locks_all = "sqlite" in (round.plan.broker, round.plan.database)  # a frozen process may hold the file's lock
    for fault in sorted(round.faults, key=lambda fault: fault.at):
        holds_up = node in fault.nodes or (locks_all and fault.harm in (Harm.STALL, Harm.EXPIRE))
        if holds_up and fault.at < deadline:
            deadline = max(deadline, fault.until + MARGIN)
    return deadline
