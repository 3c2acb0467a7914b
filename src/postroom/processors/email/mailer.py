"""Sends a mailer's mails, and acts on the cause of each failure."""

import random
import smtplib
import time
from contextlib import suppress
from typing import Final, NamedTuple, NoReturn

from postroom import Bury, Retry
from postroom.processors.breaker import Breaker, Paused

from .causes import Cause
from .connections import Receipt, RecipientRefused, create_connection
from .evidence import LONGEST_LIMIT, Evidence, Verdict
from .failures import Failure, describe_error
from .pool import ConnectionPool, Lease, NoConnection
from .queues import Mail
from .throttle import Throttle

MAX_LOST_MAILS: Final = 3
"""If new connections fail for so many different mails in a row, the provider is down. One mail may be at fault."""
MAX_RESENDS: Final = 3
"""How often in one attempt a mail is sent again because a connection that was already open has failed."""
MAX_TURN_WAIT: Final = 600.0
"""A mail that has waited longer for its turn returns to the queue, or its time limit might end it in mid-send."""
DOUBT_DELAY_SHARE: Final = 0.25
DOUBT_DELAYS: Final = (1.0, 1800.0)
"""After an unexplained refusal, a mail waits that share of what it has waited, but within these seconds."""


class MailboxUnavailable(Exception):
    """The recipient cannot get mail at present. Without ``seconds``, the mail waits for the queue's backoff."""

    def __init__(self, reason: str, seconds: float | None = None) -> None:
        super().__init__(reason)
        self.seconds = seconds


class Unconfirmed(Exception):
    """The provider has received the whole mail without replying, so each further attempt may deliver a copy."""


class _Resend(Exception):
    """The mail should go over another connection, without a backoff."""

    def __init__(self, *, is_counted: bool) -> None:
        self.is_counted = is_counted


class _Attempt(NamedTuple):
    """One try to send an event's mail."""

    event_id: str
    lease: Lease
    is_probe: bool
    may_resend: bool
    waited: float


class _Refusal(NamedTuple):
    """Why the server has last refused a connection, and since when no mail has been sent."""

    reason: str
    error: Exception
    since: float


class Mailer:
    """The provider that a mail's ``mailer`` names. Any number of threads may send with it."""

    def __init__(self, name: str, throttle: Throttle) -> None:
        self._name = name
        self._pool = ConnectionPool(throttle)
        self._breaker = Breaker()
        self._lost_mails: set[str] = set()  # since the last success
        self._refusal: _Refusal | None = None
        self._succeeded_at = 0.0
        self._evidence = {Cause.UNEXPLAINED: Evidence(), Cause.POSTPONED: Evidence()}
        self._presumed_outage: Failure | None = None  # why the mailer is paused, if only a streak speaks for it

    def close(self) -> None:
        self._pool.close_idle()

    def send(self, mail: Mail, event_id: str, waited: float) -> Receipt:
        """Sends a mail whose first failure was ``waited`` seconds ago, or 0 if it has not failed.

        Raises:
            Bury: The provider refuses the recipient or the message for good.
            MailboxUnavailable: The recipient cannot get it now.
            Unconfirmed: The mail may have been delivered.
            Paused: The provider accepts no mail at present.
            Retry: The mail has waited too long for its turn, and was not sent.
            Exception: The backend's error, if this mail alone should be retried later.
        """
        try:
            return self._send(mail, event_id, waited)
        except Paused as pause:
            if self._presumed_outage is not None:  # A held queue would keep back the mails that can disprove it.
                pause.affects_all = False
                pause.seconds = max(pause.seconds, _doubt_delay(waited))
            raise

    def _send(self, mail: Mail, event_id: str, waited: float) -> Receipt:
        began_at = time.monotonic()
        resends = 0
        while True:
            breaker = Breaker() if self._may_pass_pause(mail, waited) else self._breaker
            breaker.check(event_id)
            lease = self._acquire(mail, began_at)
            try:
                if lease.connection is not None and not lease.connection.is_alive():
                    self._pool.discard(lease)
                    continue
                with breaker.admit(event_id) as is_probe:
                    if time.monotonic() - began_at > MAX_TURN_WAIT:
                        raise Retry("it has waited too long for a connection", after=1)
                    may_resend = lease.connection is not None and resends < MAX_RESENDS
                    return self._send_once(mail, _Attempt(event_id, lease, is_probe, may_resend, waited))
            except _Resend as resend:
                resends += resend.is_counted
            finally:
                self._pool.release(lease)

    def _may_pass_pause(self, mail: Mail, waited: float) -> bool:
        """A presumed outage may be a list of dead addresses. That must not delay a single mail, and it must end."""
        failure = self._presumed_outage
        if failure is None:
            return False
        return (mail.is_single and not waited) or _is_overdue(failure, waited)

    def _acquire(self, mail: Mail, began_at: float) -> Lease:
        try:
            return self._pool.acquire(began_at, is_single=mail.is_single)
        except NoConnection:
            assert self._refusal is not None
            reason, error, since = self._refusal
            # Another worker may have the connections, and can send the mail.
            outage_seconds = time.monotonic() - since
            raise Paused(reason, seconds=0.0, outage_seconds=outage_seconds, affects_all=False) from error

    def _send_once(self, mail: Mail, attempt: _Attempt) -> Receipt:
        connection = attempt.lease.connection
        try:
            connection = connection or create_connection(self._name)
            connection.open()
        except Exception as error:  # noqa: BLE001 - A backend may raise anything.
            if connection is not None:
                connection.close()
            attempt.lease.connection = None
            self._handle_opening_error(attempt, error)
        self._pool.opened(attempt.lease, connection)
        began_at = time.monotonic()
        try:
            receipt = connection.send(mail)
        except Exception as error:
            failure = error.failure if isinstance(error, RecipientRefused) else describe_error(error)
            if failure.cause is Cause.REFUSED:
                _refuse(failure, error)
            if failure.cause in self._evidence:
                self._handle_unexplained_error(attempt, failure, error)
            if failure.cause is Cause.MAILBOX:
                raise MailboxUnavailable(failure.reason) from error
            if failure.cause is Cause.DEFERRED:
                _defer(failure, error)
            self._pool.discard(attempt.lease)
            self._handle_shared_error(attempt, failure, error)
        self._lost_mails.clear()
        self._succeeded_at = time.monotonic()
        if receipt.accepted:
            self._record_success(attempt, began_at)
        return receipt

    def _record_success(self, attempt: _Attempt, began_at: float) -> None:
        for evidence in self._evidence.values():
            evidence.record_success(attempt.event_id, began_at, attempt.waited)
        is_streak_over = not any(evidence.has_streak() for evidence in self._evidence.values())
        if self._presumed_outage is not None and is_streak_over:
            self._presumed_outage = None
            self._breaker = Breaker()  # The mail may have passed the pause, which only a probe ends.

    def _handle_unexplained_error(self, attempt: _Attempt, failure: Failure, error: Exception) -> NoReturn:
        """Handles a refusal that may concern this mail or the account."""
        now = time.monotonic()
        evidence = self._evidence[failure.cause]
        verdict = evidence.record_refusal(attempt.event_id, now, attempt.waited)
        has_limit = evidence.has_limit(now)
        if _is_overdue(failure, attempt.waited) and not has_limit:
            _refuse(failure, error)
        if verdict is Verdict.ACCOUNT:
            self._pause(attempt, failure, error, is_presumed=not has_limit)
        if failure.cause is Cause.POSTPONED:
            _defer(failure, error)
        if verdict is Verdict.REFUSED:
            _refuse(failure, error)
        delay = _doubt_delay(0.0 if verdict is Verdict.SINGLED_OUT else attempt.waited)
        if failure.is_about_address:  # One mistyped address should raise no alarm.
            raise MailboxUnavailable(failure.reason, delay) from error
        reason = format_reason(error, failure)
        raise Paused(reason, seconds=delay, outage_seconds=attempt.waited, affects_all=False) from error

    def _handle_opening_error(self, attempt: _Attempt, error: Exception) -> NoReturn:
        failure = describe_error(error, is_opening=True)
        # While other connections work, any refusal is one of a further connection, in whatever words.
        if failure.cause is Cause.TOO_MANY_CONNECTIONS or self._pool.has_other_connections(attempt.lease):
            self._use_fewer_connections(attempt, failure, error)
        self._pause(attempt, failure, error)

    def _handle_shared_error(self, attempt: _Attempt, failure: Failure, error: Exception) -> NoReturn:
        """Handles an error while sending that is charged to the account or to the connection."""
        if failure.cause is Cause.TOO_MANY_CONNECTIONS:
            self._use_fewer_connections(attempt, failure, error)
        if failure.cause is Cause.CONNECTION and attempt.may_resend:
            raise _Resend(is_counted=True)
        if failure.cause is Cause.UNCONFIRMED:
            with suppress(Paused):  # The other mails wait, but this one must use up an attempt.
                self._count_lost_mail(attempt, failure, error)
            raise Unconfirmed(failure.reason) from error
        if self._breaker.is_suspect(attempt.event_id):
            _defer(failure, error)
        if failure.cause is Cause.ACCOUNT:
            self._pause(attempt, failure, error)
        self._count_lost_mail(attempt, failure, error)
        raise error

    def _count_lost_mail(self, attempt: _Attempt, failure: Failure, error: Exception) -> None:
        """Raises Paused if so many mails have failed in a row that the provider is down."""
        if len(self._lost_mails) < MAX_LOST_MAILS:
            self._lost_mails.add(attempt.event_id)
        if len(self._lost_mails) >= MAX_LOST_MAILS:
            self._pause(attempt, failure, error)

    def _use_fewer_connections(self, attempt: _Attempt, failure: Failure, error: Exception) -> NoReturn:
        since = time.monotonic()
        if self._refusal is not None and self._refusal.since > self._succeeded_at:
            since = self._refusal.since
        self._refusal = _Refusal(format_reason(error, failure), error, since)
        self._pool.stop_growing(attempt.lease)
        raise _Resend(is_counted=False)

    def _pause(self, attempt: _Attempt, failure: Failure, error: Exception, *, is_presumed: bool = False) -> NoReturn:
        self._presumed_outage = failure if is_presumed else None
        self._pool.forget_limit()  # The refusals before an outage say nothing about the server's limit.
        reason = format_reason(error, failure)
        raise self._breaker.trip(
            attempt.event_id, reason, error, retry_after=failure.retry_after, is_probe=attempt.is_probe
        ) from error


def _is_overdue(failure: Failure, waited: float) -> bool:
    """Returns whether an address has been refused for longer than a limit of the account would last."""
    return failure.cause is Cause.UNEXPLAINED and failure.is_about_address and waited >= LONGEST_LIMIT


def _doubt_delay(waited: float) -> float:
    """Returns the seconds until the next try. They vary, so that the tries do not keep step with a limit."""
    shortest, longest = DOUBT_DELAYS
    return random.uniform(0.5, 1.5) * min(max(shortest, DOUBT_DELAY_SHARE * waited), longest)


def _refuse(failure: Failure, error: Exception) -> NoReturn:
    raise Bury(f"the mail server refused it: {failure.reason}") from error


def _defer(failure: Failure, error: Exception) -> NoReturn:
    """Fails this mail alone. smtplib puts the server's words in quotes, and the list of problems hides those."""
    if isinstance(error, smtplib.SMTPResponseException | smtplib.SMTPRecipientsRefused):
        raise smtplib.SMTPException(failure.reason) from error
    raise error


def format_reason(error: Exception, failure: Failure) -> str:
    """Returns ``ExceptionName: reason``, the format in which Postroom shows any other error."""
    prefix = f"{type(error).__name__}: "
    return prefix + failure.reason.removeprefix(prefix)
