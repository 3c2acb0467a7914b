"""Finds problems in the infrastructure: disks, databases, live servers, and work that belongs elsewhere.

PostgreSQL's disk is checked only over loopback or a Unix socket, by a role with ``pg_read_all_settings``. The live
servers count as up while any one writes its heartbeat, and a mounted one is not watched.
"""

import time
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from functools import partial
from typing import Final

from postroom.base.databases.origin import application_store
from postroom.base.formatting import describe_duration
from postroom.base.policy.checks import CheckState, Level
from postroom.base.policy.report import ConsumerReport
from postroom.base.problem import Problem
from postroom.base.system.release_folder import describe_file_in_release
from postroom.base.system.threads import in_background
from postroom.brokers.base import Broker
from postroom.brokers.postgresql import open_transactions
from postroom.brokers.shared_findings import low_disk
from postroom.core.queues import registry
from postroom.core.queues.ownership import describe_foreign_queues, find_foreign_queues
from postroom.core.queues.project import packages
from postroom.core.relay.sources import OutboxSource, sources
from postroom.core.runtime.runtime import settings
from postroom.errors import BrokerError, OutboxError
from postroom.live import heartbeat
from postroom.live.send import EVENTS, TO
from postroom.operate.events.outbox import DATABASE_TIMEOUT
from postroom.operate.held_back import describe_held_back

LIVE_SILENCE: Final = 3 * heartbeat.INTERVAL
"""Seconds without a heartbeat, after which the live servers count as down."""
LIVE_IN_USE: Final = 600.0
"""Seconds for which a live event shows that the application needs a live server."""

POLICY_STATES: Final = frozenset({CheckState.HARMFUL_POLICY, CheckState.DELAYS_BLOCKED, CheckState.CANNOT_CHECK})


def find_infrastructure_problems(broker: Broker, reports: Iterable[ConsumerReport] = ()) -> list[Problem]:
    """Returns the broker's hazards and the problems of the consumers' disks, the databases and the live server. It
    leaves out a broker or a database that cannot be reached, because other detectors report that."""
    hazards: list[Problem] = []
    live_server_problems: list[Problem] = []
    with suppress(BrokerError):
        hazards += broker.hazards()
        # A broker that refuses writes stops the heartbeats too.
        if all(hazard.state is not CheckState.NO_WRITES for hazard in hazards):
            live_server_problems += _find_live_server_problems(broker)
    with suppress(BrokerError):
        hazards += _find_held_back(broker)
        hazards += _find_foreign_queues(broker)
    if description := describe_file_in_release(broker.file):
        remedy = f"postroom help {CheckState.FILE_IN_RELEASE}"
        hazards.append(Problem(Level.WARNING, CheckState.FILE_IN_RELEASE, "broker's file", description, remedy))
    for report in reports:
        hazards += [low_disk(disk, "a worker") for disk in report.disks]
    hazards += _find_database_problems()
    return [*_deduplicate(hazards), *live_server_problems]


def find_policy_problems(broker: Broker) -> list[Problem]:
    """Returns only the problems that the broker's policies cause. Raises BrokerError."""
    return _deduplicate(hazard for hazard in broker.hazards() if hazard.state in POLICY_STATES)


def _deduplicate(hazards: Iterable[Problem]) -> list[Problem]:
    """Returns the first problem with each key. Consumers on one host report the same disk, as may the broker."""
    problems: dict[str, Problem] = {}
    for hazard in hazards:
        problems.setdefault(hazard.key, hazard)
    return list(problems.values())


def _find_foreign_queues(broker: Broker) -> list[Problem]:
    owners = find_foreign_queues(broker, registry.assignments(), packages())
    if not owners:
        return []
    description = describe_foreign_queues(owners)
    return [Problem(Level.CRITICAL, CheckState.OTHER_PROJECT, "project", description, queues=tuple(owners))]


def _find_held_back(broker: Broker) -> list[Problem]:
    if broker.store is None:
        return []
    with broker.executing() as execute:
        return _as_problems(describe_held_back(broker.store, execute))


def _as_problems(held_back: str) -> list[Problem]:
    """Returns a problem for a description of what is held back, unless that is empty."""
    return [Problem(Level.CRITICAL, CheckState.HELD_BACK, "database", held_back)] if held_back else []


def _find_database_problems() -> Iterator[Problem]:
    """Yields the problems of the application's databases: work that is held back, and transactions that
    were left open. Skips a database that fails or does not answer in time."""
    deadline = time.monotonic() + DATABASE_TIMEOUT
    futures = [in_background(partial(_find_in_database, source)) for source in sources()]
    for future in futures:
        with suppress(OutboxError, TimeoutError):
            yield from future.result(max(0.0, deadline - time.monotonic()))


def _find_in_database(source: OutboxSource) -> list[Problem]:
    with closing(source.open()) as database:
        vendor = database.dialect.vendor
        problems = _as_problems(describe_held_back(application_store(vendor), database.do))
        if vendor == "postgresql" and source.used:  # Otherwise it is the broker, whose hazards include these.
            problems += open_transactions.find(database.do)
        return problems


def _find_live_server_problems(broker: Broker) -> Iterator[Problem]:
    app_settings = settings()
    if app_settings.live_secret is None:
        return
    make_problem = partial(Problem, state=CheckState.NO_LIVE_SERVER, subject="live server", remedy="postroom live")
    effect = "Browsers receive no live events, so open pages do not update."
    entry = broker.newest(heartbeat.STREAM)
    last_heartbeat = entry.decode(heartbeat.Heartbeat)
    heartbeat_at = entry.message.published
    if last_heartbeat is None:
        if app_settings.live_url.startswith(":") or _sends_live_events(broker):
            yield make_problem(Level.WARNING, what=f"No live server (postroom live) is known to be running. {effect}")
    elif last_heartbeat.port is not None and time.time() - heartbeat_at > LIVE_SILENCE:
        duration = describe_duration(time.time() - heartbeat_at)
        address = f"{last_heartbeat.host}:{last_heartbeat.port}"
        description = f"No live server (postroom live) has run for {duration}. {effect} It last ran on {address}."
        yield make_problem(Level.CRITICAL, what=description, since=heartbeat_at)


def _sends_live_events(broker: Broker) -> bool:
    newest_message = broker.newest(EVENTS).message
    return TO in newest_message.headers and time.time() - newest_message.published < LIVE_IN_USE
