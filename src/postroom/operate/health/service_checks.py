"""The checks of the outboxes and the live servers, and the result of any check."""

import http.client
import json
from collections.abc import Iterator

from msgspec import Struct

from postroom.base.formatting import pluralize
from postroom.base.policy import checks
from postroom.base.policy.checks import CheckState, Level
from postroom.base.problem import Problem
from postroom.core.queues import registry
from postroom.core.relay.sources import sources
from postroom.errors import PostroomError
from postroom.operate.events.outbox import NOTHING_WAITING, OutboxState, read_outboxes, waiting_by_queue

from .listing import REPORT_TIMEOUT

OUTBOX_BOUNDS = (30.0, 120.0)
"""Seconds in the outbox from which an event is a warning, and critical."""


class Measure(Struct, frozen=True):
    """A metric for graphs. ``bounds``: its thresholds for a warning, and for critical."""

    label: str
    value: float | None
    unit: str = ""
    bounds: tuple[float, float] | None = None


class CheckResult(Struct):
    """The result of a check. ``statuses``: the state of each queue, outbox or live server, even if it is OK.
    ``fine``: the summary if everything is OK; by default the number of queues."""

    statuses: list[Problem]
    measures: list[Measure]
    fine: str = ""

    @property
    def level(self) -> Level:
        """The worst level of all statuses."""
        return max((status.level for status in self.statuses), key=checks.SEVERITY.index, default=Level.OK)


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
    statuses = [status for outbox in outboxes for status in _in_outbox(outbox, queues, late)]
    waiting = sum(waits.depth for outbox in outboxes for waits in outbox.waiting.values())
    measures = list(_outbox_measures(outboxes, queues, late))
    relays = max((outbox.relays for outbox in outboxes if outbox.relays is not None), default=None)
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
            what = f"it does not answer like a live server ({error or type(error).__name__})"
            outcome.statuses.append(Problem(Level.CRITICAL, CheckState.NO_LIVE_SERVER, about, what, "postroom live"))
            continue
        finally:
            connection.close()
        if answer.status == 503:
            what = "it has lost the broker, and tries to reconnect"
            outcome.statuses.append(Problem(Level.CRITICAL, CheckState.NO_BROKER, about, what, "postroom doctor"))
        else:
            outcome.statuses.append(Problem(Level.OK, CheckState.FINE, about, pluralize(connected, "client")))
        outcome.measures.append(Measure(f"{host}:{port} clients", connected))
        clients += connected
    outcome.fine = pluralize(clients, "client")
    return outcome


def _in_outbox(outbox: OutboxState, queues: list[str], late: tuple[float, float]) -> Iterator[Problem]:
    about = f"outbox of {outbox.name}"
    if outbox.error:
        level, state = (
            (Level.WARNING, CheckState.NO_TABLES) if outbox.make else (Level.CRITICAL, CheckState.NO_DATABASE)
        )
        yield Problem(level, state, about, outbox.error, "" if outbox.make else "postroom doctor")
        return
    waiting = [backlog for name, backlog in outbox.waiting.items() if not queues or name in queues]
    for backlog in waiting:
        waited = backlog.age
        judged = checks.judge_outbox(waited, outbox.relays, late)
        bound = late[judged.level is Level.CRITICAL and judged.state is CheckState.OUTBOX_LATE]
        what = f"{pluralize(backlog.depth, 'job')} in the {about}, the oldest for {waited:,.0f} s"
        if waited > bound:
            what += f", above {bound:,.0f} s"
        command = "postroom doctor"
        if outbox.relays == 0:
            what, command = f"{what}, and no relay runs", "postroom worker"
        yield Problem(
            judged.level, judged.state, backlog.queue, what, command if judged.level else "", count=backlog.depth
        )
    if not waiting:
        judged = checks.judge_outbox(None, outbox.relays, late)
        if judged.level:
            what = "nothing waits, but no relay runs that would forward the jobs of a killed process"
            yield Problem(judged.level, judged.state, about, what, "postroom worker")
        else:
            yield Problem(judged.level, judged.state, about, f"nothing waits{_running(outbox.relays)}")


def _outbox_measures(outboxes: list[OutboxState], queues: list[str], late: tuple[float, float]) -> Iterator[Measure]:
    known = [outbox for outbox in outboxes if not outbox.error]
    if known:
        # Also of queues with no waiting event, so that graphs have no holes.
        waits = waiting_by_queue(known)
        for name in queues or sorted({queue.name for queue in registry.queues()} | set(waits)):
            waiting = waits.get(name, NOTHING_WAITING)
            yield Measure(f"{name} depth", waiting.depth)
            yield Measure(f"{name} lag", waiting.age, "s", late)
    for outbox in known:
        yield Measure(f"{outbox.name} relays", outbox.relays)


def _running(relays: int | None) -> str:
    if relays is None:
        return ""
    return ", 1 relay runs" if relays == 1 else f", {relays:,} relays run"
