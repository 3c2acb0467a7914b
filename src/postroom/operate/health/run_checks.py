"""``postroom check``: reads the numbers of the broker, the consumers, the outboxes and the live servers, and
describes their state."""

import http.client
import json
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from msgspec import Struct, structs

from postroom.base.formatting import counted
from postroom.base.policy import checks
from postroom.base.policy.checks import Bounds, CheckState, Judgement, Level, Seen
from postroom.base.policy.report import main_occupant
from postroom.base.problem import Problem
from postroom.base.wire.stream import is_stream
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import Figures
from postroom.core.queues import registry
from postroom.core.relay.sources import sources
from postroom.errors import BrokerError, PostroomError
from postroom.operate.events import NOTHING_WAITING, OutboxState, read_outboxes, waiting_by_queue
from postroom.operate.queue_names import OVERDUE_REMEDY, describe_overdue, known_queues, require_queue

from .check_texts import describe
from .listing import REPORT_TIMEOUT, ListedQueue, QueueListing, list_queues_in_broker, with_flows

OUTBOX_BOUNDS = (30.0, 120.0)
"""Seconds in the outbox from which an event is a warning, and critical."""

SAMPLE_AGE: Final = 10.0
"""Seconds for which the figures of queues without a worker may be old, so that RabbitMQ is not asked for each one."""

WITHOUT_WORKER_REMEDY: Final = "postroom help no-consumers"

ALL_CONSUMERS = "all consumers"
"""The subject of the status that says that no consumer can be asked."""

BoundsOf = Callable[[str], Bounds]
"""Returns the bounds of a queue."""


class Measure(Struct, frozen=True):
    """A metric for graphs. ``bounds``: its thresholds for a warning, and for critical."""

    label: str
    value: float | None
    unit: str = ""
    bounds: tuple[float, float] | None = None


class CheckResult(Struct):
    """The result of a check. ``statuses``: the state of each queue, outbox or live server, even if it is OK.
    ``fine``: the summary if everything is OK; by default the number of queues. ``causes``: what the list of problems
    adds to a status."""

    statuses: list[Problem]
    measures: list[Measure]
    fine: str = ""
    causes: dict[Problem, str] = {}

    @property
    def level(self) -> Level:
        """The worst level of all statuses."""
        return max((status.level for status in self.statuses), key=checks.SEVERITY.index, default=Level.OK)


def read(broker: Broker, queues: list[str]) -> QueueListing:
    """Returns the state of these queues, or of all that have a worker or are abandoned. Raises BrokerError if the
    broker cannot be reached, and UnknownQueue."""
    for queue in queues:
        require_queue(broker, queue)
    broker.delayed()  # if the broker is away, wait for one deadline instead of one per queue
    assigned = registry.assignments()
    if queues or not assigned:
        names = queues or known_queues(broker)
        return list_queues_in_broker(broker, names, starting=names)
    others = [name for name in known_queues(broker) if name not in assigned and not is_stream(name)]
    sampled = broker.all_figures(others, SAMPLE_AGE) if others else {}
    names = [*assigned, *(name for name, its in sampled.items() if is_abandoned(its))]
    listed = list_queues_in_broker(broker, names, starting=names)
    listed.queues = [state for state in listed.queues if state.queue in assigned or is_abandoned(state.figures)]
    return listed


def is_abandoned(figures: Figures | BrokerError | None) -> bool:
    """Returns whether old events wait for no consumer, which is a problem even if the queue has no known worker."""
    return isinstance(figures, Figures) and checks.abandoned(
        figures.ready, figures.oldest, figures.consumers, figures.paused
    )


def level_without_worker(state: ListedQueue) -> Level:
    """Returns the level of an abandoned queue. It is only a warning if the broker does not know the events' age,
    because another program may be about to take them."""
    return Level.WARNING if state.figures is None or state.figures.oldest is None else Level.CRITICAL


def of_queues(what: str, broker: Broker, queues: list[str], listed: QueueListing, bounds_of: BoundsOf) -> CheckResult:
    """Runs the check ``what`` (``consumers``, ``queues`` or ``worker``) on ``listed``, which ``read`` has returned
    for ``queues``. Returns each queue's statuses and measures, with a warning for each missing queue whose events are
    due. Raises BrokerError."""
    outcome, assigned = CheckResult([], []), registry.assignments()
    for state in with_flows(broker, listed).queues:
        bounds = bounds_of(state.queue)
        for status in judged(state, JUDGES[what], bounds):
            if listed.silenced and status.state is CheckState.NO_ANSWER:
                status = Problem(Level.UNKNOWN, status.state, state.queue, listed.silenced, "postroom doctor")
            if status.state is CheckState.NO_CONSUMERS and not queues and assigned and state.queue not in assigned:
                status = structs.replace(status, level=level_without_worker(state), remedy=WITHOUT_WORKER_REMEDY)
            outcome.statuses.append(status)
        if state.figures is not None:
            outcome.measures += _measures(what, state, state.figures, bounds)
    missing = {state.queue for state in listed.queues if state.figures is None}
    for queue, count in broker.without_queue().items():
        if queue not in missing and (not queues or queue in queues):
            outcome.statuses.append(overdue_problem(queue, count))
    if not outcome.statuses:
        nothing = "none is declared and the broker has none"
        outcome.statuses.append(
            Problem(Level.UNKNOWN, CheckState.CANNOT_CHECK, "no queues", nothing, "postroom queues")
        )
    return outcome


Judge = Callable[[Seen, Bounds], Judgement]

JUDGES: Final[dict[str, Sequence[Judge]]] = {
    "consumers": (lambda seen, _: checks.consumers(seen),),
    "queues": (checks.waiting, checks.letters),
    "worker": (checks.working,),
}


def overdue_problem(queue: str, count: int) -> Problem:
    """Returns the warning that ``count`` delayed events came due while their queue did not exist."""
    return Problem(Level.WARNING, CheckState.NO_QUEUE, queue, describe_overdue(count), OVERDUE_REMEDY, count=count)


def judged(state: ListedQueue, judges: Sequence[Judge], bounds: Bounds) -> list[Problem]:
    """Returns a queue's status from the first judge, and from each further judge that finds a problem. A queue that
    cannot be read or does not exist gets one status that says so."""
    if state.error is not None:
        return [Problem(Level.UNKNOWN, CheckState.NO_FIGURES, state.queue, state.error, "postroom doctor")]
    if state.figures is None:
        what = "it does not exist in the broker, so nobody consumes it"
        command = f"postroom worker {state.queue}"
        return [Problem(Level.CRITICAL, CheckState.NO_QUEUE, state.queue, what, command)]
    at_work = [each for each in state.reports if not each.stopping]
    stopping = [each for each in state.reports if each.stopping]
    figures = state.figures
    seen = Seen(
        figures.ready,
        figures.consumers,
        figures.dead,
        figures.paused,
        at_work,
        stopping,
        figures.delayed,
        figures.oldest,
        state.former,
        state.backlog_age,
    )
    first, *others = (judge(seen, bounds) for judge in judges)
    statuses = []
    for each in (first, *(other for other in others if other.level)):
        what, command = describe(state.queue, seen, each, bounds)
        if state.waiting_flows and each is first:
            what += f"; {counted(state.waiting_flows, 'waiting flow')}"
        is_blocked = each.state in (CheckState.STUCK, CheckState.STARTING, CheckState.LONG_RUNNING)
        occupant = main_occupant(state.reports) if is_blocked else None
        common = (("occupied_by", occupant.queue),) if occupant else ()
        statuses.append(
            Problem(each.level, each.state, state.queue, what, command if each.level else "", common=common)
        )
    return statuses


def worker_status(state: ListedQueue) -> Problem:
    """Returns what the check ``worker`` says about a queue."""
    (status,) = judged(state, JUDGES["worker"], declared_bounds(state.queue))
    return status


def _measures(what: str, state: ListedQueue, figures: Figures, bounds: Bounds) -> list[Measure]:
    queue = state.queue
    if what == "consumers":
        return [Measure(f"{queue} consumers", figures.consumers)]
    if what == "queues":
        return [
            Measure(f"{queue} ready", figures.ready),
            Measure(f"{queue} clear", state.clear, "s", bounds.steady),
            Measure(f"{queue} dead", figures.dead),
        ]
    return [
        Measure(f"{queue} answering", len(state.reports)),
        Measure(f"{queue} rate", sum(report.rate for report in state.reports if not report.stopping)),
        Measure(f"{queue} running", state.running.seconds if state.running else 0.0, "s"),
    ]


def declared_bounds(queue: str) -> Bounds:
    """Returns the thresholds that a queue's worker declares, or the default ones. A dedicated queue may scale to
    zero, unless its consumer has a schedule to publish."""
    assignments = registry.assignments()
    if (assignment := assignments.get(queue)) is None:
        return Bounds()
    owner = next((each for each in assignments.values() if queue in each.companions), assignment)
    scales_to_zero = owner.options.dedicated and owner.schedule is None
    return Bounds(assignment.options.burst, assignment.options.steady, scales_to_zero=scales_to_zero)


def check_outbox(queues: list[str], late: tuple[float, float]) -> CheckResult:
    """Checks that events of ``queues``, or of all queues, leave the outbox in time, and that a relay runs. ``late``
    has the seconds of waiting for a warning, and for critical. Raises PostroomError if there is no outbox."""
    places = sources()
    if not places:
        raise PostroomError(
            "this application has no outbox: outside Django, the setting outbox must name a function that opens a "
            "connection to the database"
        )
    outboxes = read_outboxes(places)
    statuses = [status for each in outboxes for status in _in_outbox(each, queues, late)]
    waiting = sum(waits.depth for each in outboxes for waits in each.waiting.values())
    measures = list(_outbox_measures(outboxes, queues, late))
    relays = max((each.relays for each in outboxes if each.relays is not None), default=None)
    return CheckResult(statuses, measures, f"{waiting:,} waiting{_running(relays)}")


def check_live_servers(places: list[tuple[str, int]]) -> CheckResult:
    """Checks that the live servers at these hosts and ports answer, and are connected to the broker."""
    outcome = CheckResult([], [])
    clients = 0
    for host, port in places:
        about = f"live server {host}:{port}"
        connection = http.client.HTTPConnection(host, port, timeout=REPORT_TIMEOUT)
        try:
            connection.request("GET", "/live/health")
            answer = connection.getresponse()
            connected = int(json.loads(answer.read())["clients"])
        except (OSError, http.client.HTTPException, ValueError, KeyError, TypeError) as error:
            what = f"it does not answer as one ({error or type(error).__name__})"
            outcome.statuses.append(Problem(Level.CRITICAL, CheckState.NO_LIVE_SERVER, about, what, "postroom live"))
            continue
        finally:
            connection.close()
        if answer.status == 503:
            what = "it has lost the broker, and tries to reconnect"
            outcome.statuses.append(Problem(Level.CRITICAL, CheckState.NO_BROKER, about, what, "postroom doctor"))
        else:
            outcome.statuses.append(Problem(Level.OK, CheckState.FINE, about, counted(connected, "client")))
        outcome.measures.append(Measure(f"{host}:{port} clients", connected))
        clients += connected
    outcome.fine = counted(clients, "client")
    return outcome


def _in_outbox(outbox: OutboxState, queues: list[str], late: tuple[float, float]) -> Iterator[Problem]:
    about = f"outbox of {outbox.name}"
    if outbox.error:
        level, state = (
            (Level.WARNING, CheckState.NO_TABLES) if outbox.make else (Level.CRITICAL, CheckState.NO_DATABASE)
        )
        yield Problem(level, state, about, outbox.error, "" if outbox.make else "postroom doctor")
        return
    waiting = [each for name, each in outbox.waiting.items() if not queues or name in queues]
    for each in waiting:
        waited = each.age
        judged = checks.outbox(waited, outbox.relays, late)
        bound = late[judged.level is Level.CRITICAL and judged.state is CheckState.OUTBOX_LATE]
        what = f"{counted(each.depth)} in the {about}, the oldest for {waited:,.0f} s"
        if waited > bound:
            what += f", above {bound:,.0f} s"
        command = "postroom doctor"
        if outbox.relays == 0:
            what, command = f"{what}, and no relay runs", "postroom relay"
        yield Problem(judged.level, judged.state, each.queue, what, command if judged.level else "", count=each.depth)
    if not waiting:
        judged = checks.outbox(None, outbox.relays, late)
        if judged.level:
            what = "nothing waits, but no relay runs that would publish the events of a killed process"
            yield Problem(judged.level, judged.state, about, what, "postroom relay")
        else:
            yield Problem(judged.level, judged.state, about, f"nothing waits{_running(outbox.relays)}")


def _outbox_measures(outboxes: list[OutboxState], queues: list[str], late: tuple[float, float]) -> Iterator[Measure]:
    known = [each for each in outboxes if not each.error]
    if known:
        # Also of queues with no waiting event, so that graphs have no holes.
        waits = waiting_by_queue(known)
        for name in queues or sorted({queue.name for queue in registry.queues()} | set(waits)):
            waiting = waits.get(name, NOTHING_WAITING)
            yield Measure(f"{name} depth", waiting.depth)
            yield Measure(f"{name} lag", waiting.age, "s", late)
    for each in known:
        yield Measure(f"{each.name} relays", each.relays)


def _running(relays: int | None) -> str:
    if relays is None:
        return ""
    return ", 1 relay runs" if relays == 1 else f", {relays:,} relays run"
