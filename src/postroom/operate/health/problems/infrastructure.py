"""Finds problems in the surroundings of the queues: disks, databases and live servers.

PostgreSQL's disk is checked only over loopback or a Unix socket, by a role with ``pg_read_all_settings``. The live
servers count as up while any one writes its heartbeat, and a mounted one is not watched.
"""

import time
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from functools import partial
from typing import Final

from postroom.base.formatting import format_duration
from postroom.base.policy.checks import CheckState, Level
from postroom.base.policy.report import ConsumerReport
from postroom.base.problem import Problem
from postroom.base.system.threads import in_background
from postroom.brokers.base import Broker
from postroom.brokers.postgresql import open_transactions
from postroom.brokers.shared_findings import low_disk
from postroom.core.relay.sources import OutboxSource, sources
from postroom.core.runtime.runtime import settings
from postroom.errors import BrokerError, OutboxError
from postroom.live import heartbeat
from postroom.live.send import EVENTS, TO
from postroom.operate.events.outbox import DATABASE_TIMEOUT

LIVE_SILENCE: Final = 3 * heartbeat.INTERVAL
"""Seconds without a heartbeat, after which the live servers count as down."""
LIVE_IN_USE: Final = 600.0
"""Seconds for which a live event shows that the application needs a live server."""

OF_POLICIES: Final = frozenset({CheckState.HARMFUL_POLICY, CheckState.DELAYS_BLOCKED, CheckState.CANNOT_CHECK})


def find_infrastructure_problems(broker: Broker, reports: Iterable[ConsumerReport] = ()) -> list[Problem]:
    """Returns the broker's hazards and the problems of the consumers' disks, the databases and the live server. It
    leaves out a broker or a database that cannot be reached, because other detectors report that."""
    hazards: list[Problem] = []
    live: list[Problem] = []
    with suppress(BrokerError):
        hazards += broker.hazards()
        if all(each.state is not CheckState.NO_WRITES for each in hazards):  # which stops the heartbeats too
            live += _of_live_servers(broker)
    hazards += [low_disk(disk, "a worker") for report in reports for disk in report.disks]
    hazards += _of_databases()
    return [*_distinct(hazards), *live]


def find_policy_problems(broker: Broker) -> list[Problem]:
    """Returns only the problems that the broker's policies cause. Raises BrokerError."""
    return _distinct(each for each in broker.hazards() if each.state in OF_POLICIES)


def _distinct(hazards: Iterable[Problem]) -> list[Problem]:
    """Returns the first problem with each key. Consumers on one host report the same disk, as may the broker."""
    problems: dict[str, Problem] = {}
    for each in hazards:
        problems.setdefault(each.key, each)
    return list(problems.values())


def _of_databases() -> Iterator[Problem]:
    """Yields problems for transactions left open in the application's PostgreSQL databases that are not the broker.
    Skips a database that fails or does not answer in time."""
    deadline = time.monotonic() + DATABASE_TIMEOUT
    for answer in [in_background(partial(_open_transactions, source)) for source in sources() if source.used]:
        with suppress(OutboxError, TimeoutError):
            yield from answer.result(max(0.0, deadline - time.monotonic()))


def _open_transactions(source: OutboxSource) -> list[Problem]:
    if source.file is not None:
        return []
    with closing(source.open()) as database:
        return open_transactions.find(database.do) if database.dialect.vendor == "postgresql" else []


def _of_live_servers(broker: Broker) -> Iterator[Problem]:
    current = settings()
    if current.live_secret is None:
        return
    down = partial(Problem, state=CheckState.NO_LIVE_SERVER, subject="live server", remedy="postroom live")
    effect = "so browsers receive no live events"
    entry = broker.newest(heartbeat.STREAM)
    latest, since = entry.decode(heartbeat.Heartbeat), entry.message.published
    if latest is None:
        if current.live_url.startswith(":") or _sends_live_events(broker):
            yield down(Level.WARNING, what=f"none has reported that it runs, {effect}")
    elif latest.port is not None and time.time() - since > LIVE_SILENCE:
        duration = format_duration(time.time() - since)
        what = f"none has run for {duration}, {effect}; the last was {latest.host}:{latest.port}"
        yield down(Level.CRITICAL, what=what, since=since)


def _sends_live_events(broker: Broker) -> bool:
    newest = broker.newest(EVENTS).message
    return TO in newest.headers and time.time() - newest.published < LIVE_IN_USE
