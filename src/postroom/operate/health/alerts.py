"""Sends alerts about the list of problems, by email or webhook.

This does not use the queues, because they may be what is broken. Every consumer runs it, and one of them, the
leader, checks for problems. After each check it appends a record with the open incidents to a stream. The author of
the newest record is the leader, and another consumer takes over when the records stop.

If the stream cannot be read or written, the consumers cannot agree. The leader then continues with the incidents in
its memory. Because it may be dead, about two of the others do the same. They are chosen by lot, and only one on each
host."""

import asyncio
import fcntl
import hashlib
import logging
import os
import random
import tempfile
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec import Struct

from postroom.base.formatting import first_line
from postroom.base.policy.checks import CheckState, Level
from postroom.base.problem import Problem, with_cause
from postroom.base.system.threads import in_background
from postroom.base.wire.message import new_id
from postroom.brokers.base import Broker
from postroom.brokers.typed_stream import TypedStream
from postroom.errors import PostroomError

from .alert_checker import AlertChecker, Findings
from .alert_delivery import send
from .alert_incidents import BROKER_OUTAGE_STATES, Incident, update_incidents
from .alert_messages import AlertMessage
from .problems.alerts import ALERTS_STREAM

log = logging.getLogger("postroom")

CHECK_INTERVAL: Final = 30.0
"""Seconds from one check to the next."""
LEASE: Final = 90.0
"""Seconds without a record, after which another consumer becomes the leader."""
DEPUTIES: Final = 2
"""How many consumers beside the leader send alerts while they cannot agree, on average."""
CHECKS_PER_DRAW: Final = 30
"""The number of checks after which as many further consumers join them, in case that all of them have died."""
WRITE_TIMEOUT: Final = 5.0
ELECTION_DELAY: Final = WRITE_TIMEOUT + 1
"""Seconds that a new leader waits before its first check, so that the records of its rivals have arrived."""
RESIGN_TIMEOUT: Final = 1.0


class AlertRecord(Struct):
    """An entry of the stream. ``at`` is in seconds since the epoch. ``leader`` is empty if the author has stopped.
    ``delivery_error`` says why the latest alert was not delivered, for the list of problems."""

    number: int
    at: float
    incidents: dict[str, object]
    leader: str = ""
    consumers: int = 0
    open: dict[str, Incident] = {}
    delivery_error: str = ""


async def send_alerts(broker: Broker, url: str) -> None:
    """Takes part in sending alerts to ``url`` until it is cancelled."""
    sender = AlertSender(broker, url)
    in_background(sender.run, "postroom-alerts")
    try:
        await asyncio.Event().wait()
    finally:
        with suppress(TimeoutError):
            in_background(sender.stop).result(RESIGN_TIMEOUT)


class AlertSender:
    """Competes with the other consumers to be the leader, and checks for problems and sends alerts while it is."""

    def __init__(self, broker: Broker, url: str) -> None:
        self._stream = TypedStream(broker, ALERTS_STREAM, AlertRecord)
        self._url = url
        self._name = new_id()
        self._checker = AlertChecker()
        self._host_lock = HostLock(f"{broker.url} {url}")
        self._stopped = threading.Event()
        self._lottery_number = random.random()
        self._newest_record = AlertRecord(number=0, at=0.0, incidents={})
        self._newest_record_read_at = time.monotonic()
        self._incidents: dict[str, Incident] = {}
        self._dashboard_url: str | None = None
        self._consumer_count = 0
        self._claims_leadership = False
        self._has_unstored_incidents = False
        self._stream_failures = 0  # The number of rounds in a row in which the stream could not be used.
        self._stream_error = ""
        self._delivery_error = ""
        self._was_partial = False  # its latest alert has reached only some of the recipients

    def run(self) -> None:
        pause = CHECK_INTERVAL * random.uniform(0.25, 0.5)
        while not self._stopped.wait(pause):
            started_at = time.monotonic()
            was_leader = self._claims_leadership
            try:
                self._run_round()
            except Exception:  # it must not end the alerts
                log.exception("alerts: the check for problems has failed, so alerts may be late. It is retried")
            if self._claims_leadership and not was_leader:
                pause = ELECTION_DELAY
            else:
                pause = max(CHECK_INTERVAL / 10, started_at + CHECK_INTERVAL - time.monotonic())
        self._checker.close()

    def stop(self) -> None:
        """Ends ``run``, and lets another consumer take over without waiting for the lease."""
        self._stopped.set()
        self._checker.close()
        self._host_lock.release()
        if self._claims_leadership and not self._stream_failures:
            with suppress(PostroomError):  # the lease expires
                self._append_record(leader="")

    def _run_round(self) -> None:
        """Checks for problems if this consumer is the leader, and otherwise takes over if there is no leader."""
        findings = None
        has_reported = False
        try:
            self._read_newest_record()
            if self._is_leader():
                findings = self._checker.check()
                self._read_newest_record()  # another consumer may have taken over during the check
            if findings is not None and self._is_leader():
                has_reported = True
                self._report(findings)
                self._append_record(self._name)
            elif self._has_unstored_incidents or self._is_vacant():
                self._take_over()
            else:
                self._claims_leadership = False
                self._checker.close()
        except PostroomError as error:
            self._stream_failures += 1
            self._stream_error = first_line(str(error))
            if self._stream_failures == 1:
                log.warning(
                    "the workers cannot agree who sends alerts, so some may come twice. Postroom keeps trying: %s",
                    error,
                )
            if self._may_send_alone() and not has_reported:
                self._report(findings or self._checker.check())
        else:
            self._stream_failures = 0
            self._has_unstored_incidents = False
            self._host_lock.release()

    def _read_newest_record(self) -> None:
        record = self._stream.latest() or AlertRecord(number=0, at=0.0, incidents={})
        if record.at != self._newest_record.at:
            self._newest_record_read_at = time.monotonic()
        self._newest_record = record
        if not self._has_unstored_incidents and record.leader != self._name:
            self._incidents = record.open
            self._consumer_count = record.consumers
            self._delivery_error = record.delivery_error

    def _is_leader(self) -> bool:
        return self._claims_leadership and self._newest_record.leader == self._name

    def _is_vacant(self) -> bool:
        """Returns whether no other consumer holds the lease."""
        # The second age protects against a leader whose clock was ahead.
        age = max(time.time() - self._newest_record.at, time.monotonic() - self._newest_record_read_at)
        return self._newest_record.leader in ("", self._name) or age > LEASE

    def _take_over(self) -> None:
        """Becomes the leader by appending a record. The record merges this consumer's incidents with the stored ones
        that were already alerted, so that no alert is repeated."""
        incidents = {key: incident for key, incident in self._newest_record.open.items() if incident.is_reported}
        for key, incident in self._incidents.items():
            if incident.is_reported or key not in incidents:
                incidents[key] = incident
        self._incidents = incidents
        self._append_record(self._name)
        self._claims_leadership = True

    def _append_record(self, leader: str) -> None:
        if leader and self._stopped.is_set():
            return
        record = AlertRecord(
            number=self._newest_record.number + 1,
            at=time.time(),
            incidents={},
            leader=leader,
            consumers=self._consumer_count,
            open=self._incidents,
            delivery_error=self._delivery_error,
        )
        self._stream.append(record, WRITE_TIMEOUT)

    def _may_send_alone(self) -> bool:
        """Returns whether this consumer sends alerts while the stream cannot be used. The leader does; another
        consumer must be drawn by lot and get its host's lock. Either tries to acquire that lock here."""
        if self._claims_leadership:
            self._host_lock.acquire()
            return True
        chance = DEPUTIES * (1 + self._stream_failures // CHECKS_PER_DRAW) / max(self._consumer_count - 1, 1)
        # The first round is left out, so that the leader gets the lock of its host.
        return self._stream_failures > 1 and self._lottery_number < chance and self._host_lock.acquire()

    def _report(self, findings: Findings) -> None:
        """Updates the incidents, and sends the alerts that are due. If sending fails, they stay due, and the
        failure is logged and kept for the next record."""
        if self._stopped.is_set():
            return
        self._dashboard_url = findings.dashboard_url or self._dashboard_url
        self._consumer_count = findings.consumers or self._consumer_count
        problems = [problem for problem in findings.problems if problem.state is not CheckState.UNDELIVERED_ALERT]
        if self._stream_failures and not any(problem.state in BROKER_OUTAGE_STATES for problem in problems):
            description = with_cause(
                f"The broker's record of alerts ({ALERTS_STREAM}) cannot be used. Alerts may repeat.",
                self._stream_error,
            )
            problems.append(
                Problem(
                    level=Level.CRITICAL,
                    state=CheckState.NO_WRITES,
                    subject="broker",
                    what=description,
                    remedy="postroom doctor",
                )
            )
        changes = update_incidents(self._incidents, problems, time.time())
        self._incidents = changes.incidents
        self._has_unstored_incidents = True
        incidents = changes.incidents.values()
        if any(incident.checks_present == 1 and not incident.is_open for incident in incidents):
            self._checker.close()  # a new process must confirm it, because a reload may have removed the queue
        if not changes.alerts and not changes.resolved:
            if not self._was_partial and not any(incident.undelivered_text for incident in incidents):
                self._delivery_error = ""
            return
        message = AlertMessage(alerts=changes.alerts, resolved=changes.resolved, dashboard_url=self._dashboard_url)
        receipt = send(self._url, message)
        self._was_partial = receipt.partial
        self._delivery_error = receipt.answer if receipt.partial or not receipt.accepted else ""
        if self._delivery_error:
            log.error("an alert was not delivered (%s): %s", receipt.answer, message.text())
        if receipt.accepted:
            self._incidents = changes.incidents_after_delivery()


class HostLock:
    """A lock that one of a user's processes on this host can hold. Where it cannot work, every process gets it."""

    def __init__(self, name: str) -> None:
        self._name = f"postroom-alerts-{os.getuid()}-{hashlib.sha256(name.encode()).hexdigest()[:16]}"
        self._lock_file: tuple[Path, int] | None = None

    def acquire(self) -> bool:
        if self._lock_file is not None:
            return True
        try:
            path = Path(tempfile.gettempdir(), self._name)
            descriptor = os.open(path, os.O_RDONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600)
        except OSError:
            return True
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            # Another user must not be able to silence the alerts.
            is_taken = isinstance(error, BlockingIOError) and os.fstat(descriptor).st_uid == os.geteuid()
            os.close(descriptor)
            return not is_taken
        self._lock_file = path, descriptor
        return True

    def release(self) -> None:
        lock_file = self._lock_file
        self._lock_file = None
        if lock_file is not None:
            path, descriptor = lock_file
            with suppress(OSError):
                path.unlink()
            os.close(descriptor)
