"""The checks of the outboxes and the live servers, and the result of any check."""

import http.client
import json
from collections.abc import Iterator
from contextlib import closing

from msgspec import Struct

from postroom.base.formatting import count_with_verb, describe_duration, pluralize
from postroom.base.policy import checks
from postroom.base.policy.checks import CheckState, Level
from postroom.base.problem import Problem, with_cause
from postroom.core.outbox.database import OutboxBacklog
from postroom.core.queues import registry
from postroom.core.relay.sources import sources
from postroom.errors import PostroomError
from postroom.operate.events.outbox import NOTHING_WAITING, OutboxState, read_outboxes, waiting_by_queue

from .listing import REPORT_TIMEOUT

OUTBOX_BOUNDS = (30.0, 120.0)
"""Seconds in the outbox from which an event is a warning, and critical."""
NO_RELAY = "No relay is running. Jobs that a killed process leaves in the outbox will not reach their queues."


class Measure(Struct, frozen=True):
    """A metric for graphs. ``bounds`` has the thresholds of the levels warning and critical."""

    label: str
    value: float | None
    unit: str = ""
    bounds: tuple[float, float] | None = None


class CheckResult(Struct):
    """The result of a check.

    Attributes:
        statuses: The state of each queue, outbox or live server, even if it is OK.
        measures: The metrics for graphs.
        fine: The summary to show if everything is OK. If it is empty, the number of queues is shown.
    """

    statuses: list[Problem]
    measures: list[Measure]
    fine: str = ""

    @property
    def level(self) -> Level:
        """The worst level of all statuses."""
        return max((status.level for status in self.statuses), key=checks.SEVERITY.index, default=Level.OK)


def check_outbox(queues: list[str], thresholds: tuple[float, float]) -> CheckResult:
    """Checks that events of ``queues``, or of all queues, leave the outbox in time, and that a relay runs.
    ``thresholds`` has the seconds of waiting for a warning, and for critical. Raises PostroomError if there is no
    outbox."""
    outbox_sources = sources()
    if not outbox_sources:
        raise PostroomError(
            "this application has no outbox: outside Django, the setting outbox must name a function that opens a "
            "connection to the database"
        )
    outboxes = read_outboxes(outbox_sources)
    statuses: list[Problem] = []
    total_depth = 0
    for outbox in outboxes:
        statuses += _judge_outbox(outbox, queues, thresholds)
        total_depth += sum(backlog.depth for backlog in outbox.waiting.values())
    measures = list(_outbox_measures(outboxes, queues, thresholds))
    relays = max((outbox.relays for outbox in outboxes if outbox.relays is not None), default=None)
    return CheckResult(
        statuses=statuses, measures=measures, fine=f"{total_depth:,} waiting{_describe_relays(relays)}"
    )


def check_live_servers(addresses: list[tuple[str, int]]) -> CheckResult:
    """Checks that the live servers at these hosts and ports answer, and are connected to the broker."""
    result = CheckResult(statuses=[], measures=[])
    total_clients = 0
    for host, port in addresses:
        status, client_count = _check_live_server(host, port)
        result.statuses.append(status)
        if client_count is not None:
            result.measures.append(Measure(f"{host}:{port} clients", client_count))
            total_clients += client_count
    result.fine = pluralize(total_clients, "client")
    return result


def _check_live_server(host: str, port: int) -> tuple[Problem, int | None]:
    """Returns a live server's status, and its number of clients if it answers."""
    subject = f"live server {host}:{port}"
    try:
        with closing(http.client.HTTPConnection(host, port, timeout=REPORT_TIMEOUT)) as connection:
            connection.request("GET", "/live/health")
            response = connection.getresponse()
            client_count = int(json.loads(response.read())["clients"])
    except (OSError, http.client.HTTPException, ValueError, KeyError, TypeError) as error:
        cause = str(error) or type(error).__name__
        description = with_cause("No live server (postroom live) answers at this address.", cause)
        return Problem(Level.CRITICAL, CheckState.NO_LIVE_SERVER, subject, description, "postroom live"), None
    if response.status == http.HTTPStatus.SERVICE_UNAVAILABLE:
        description = (
            "The live server has lost its connection to the broker. Open pages do not update until it reconnects."
        )
        return Problem(Level.CRITICAL, CheckState.NO_BROKER, subject, description, "postroom doctor"), client_count
    return Problem(Level.OK, CheckState.FINE, subject, pluralize(client_count, "client")), client_count


def _judge_outbox(outbox: OutboxState, queues: list[str], thresholds: tuple[float, float]) -> Iterator[Problem]:
    """Yields a status for each queue that has events in the outbox, or else one for the outbox itself."""
    subject = f"outbox of {outbox.name}"
    if outbox.error:
        if outbox.make:
            description = with_cause("The outbox cannot be used until its tables are created.", outbox.error)
            yield Problem(level=Level.WARNING, state=CheckState.NO_TABLES, subject=subject, what=description)
        else:
            yield Problem(
                level=Level.CRITICAL,
                state=CheckState.NO_DATABASE,
                subject=subject,
                what=with_cause("The outbox cannot be read.", outbox.error),
                remedy="postroom doctor",
            )
        return
    backlogs = [backlog for name, backlog in outbox.waiting.items() if not queues or name in queues]
    for backlog in backlogs:
        yield _judge_outbox_backlog(outbox, backlog, thresholds)
    if not backlogs:
        judgement = checks.judge_outbox(None, outbox.relays, thresholds)
        description = f"The outbox is empty{_describe_relays(outbox.relays)}."
        command = ""
        if judgement.level is not Level.OK:
            description = f"{NO_RELAY} The outbox is empty now. Start a worker, which includes a relay."
            command = "postroom worker"
        yield Problem(judgement.level, judgement.state, subject, description, command)


def _judge_outbox_backlog(outbox: OutboxState, backlog: OutboxBacklog, thresholds: tuple[float, float]) -> Problem:
    age = backlog.age
    judgement = checks.judge_outbox(age, outbox.relays, thresholds)
    warning_age, critical_age = thresholds
    is_critically_late = judgement.level is Level.CRITICAL and judgement.state is CheckState.OUTBOX_LATE
    threshold = critical_age if is_critically_late else warning_age
    description = (
        f"{count_with_verb(backlog.depth)} waiting in the outbox of {outbox.name}."
        f" The oldest has waited for {describe_duration(age)}."
    )
    if age > threshold:
        description += f" The threshold is {describe_duration(threshold)}."
    command = "postroom doctor"
    if outbox.relays == 0:
        description += " No relay is running to move jobs to their queues. Start a worker, which includes a relay."
        command = "postroom worker"
    if judgement.level is Level.OK:
        command = ""
    return Problem(
        level=judgement.level,
        state=judgement.state,
        subject=backlog.queue,
        what=description,
        remedy=command,
        count=backlog.depth,
    )


def _outbox_measures(
    outboxes: list[OutboxState], queues: list[str], thresholds: tuple[float, float]
) -> Iterator[Measure]:
    readable_outboxes = [outbox for outbox in outboxes if not outbox.error]
    if readable_outboxes:
        # Also of queues with no waiting event, so that graphs have no holes.
        backlogs = waiting_by_queue(readable_outboxes)
        for name in queues or sorted({queue.name for queue in registry.queues()} | set(backlogs)):
            backlog = backlogs.get(name, NOTHING_WAITING)
            yield Measure(f"{name} depth", backlog.depth)
            yield Measure(f"{name} lag", backlog.age, unit="s", bounds=thresholds)
    for outbox in readable_outboxes:
        yield Measure(f"{outbox.name} relays", outbox.relays)


def _describe_relays(relays: int | None) -> str:
    if relays is None:
        return ""
    return f", and {count_with_verb(relays, 'relay')} running"
