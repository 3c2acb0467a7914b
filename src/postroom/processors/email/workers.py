"""The handler that sends queued mails."""

import logging
import math
import random
import threading
import time
from collections.abc import Sequence
from typing import Final

import msgspec
from django.conf import settings
from django.db import DatabaseError
from django.dispatch import Signal

from postroom import Bury, Drop, Retry, Worker, assign_queue, current_event
from postroom.django.toolkit import Outage, on_primary
from postroom.extend import StepReport, UnconfirmedRetry, as_addressed, count_unconfirmed, current_attempt
from postroom.processors.breaker import Paused

from .backend import has_several_mailers, publish
from .connections import CONFIRMATION_TIMEOUT, Receipt, RecipientRefused
from .failures import describe_error
from .mailer import MAX_TURN_WAIT, MailboxUnavailable, Mailer, Unconfirmed
from .models import StoredMail
from .queues import MAX_WAIT, Mail, bulk_emails, emails
from .sending import mailer_alias, max_connections
from .signals import mail_refused, mail_sent
from .smtp import address_of
from .throttle import Throttle

log = logging.getLogger(__name__)

BULK_WAIT_THRESHOLDS: Final = (6 * 3600.0, 12 * 3600.0)
"""Seconds that a bulk mailing may take before ``postroom check`` warns, and before it reports a critical state."""
RATE_WINDOW: Final = 5.0
"""A queue takes no more mails at a time than ``EMAIL_QUEUE_RATE`` allows in so many seconds."""
MAX_BACKOFF: Final = 3600.0
"""The longest backoff, as for any job."""
SHORT_WAIT: Final = 60.0
"""If its queue cannot be held, a mail backs off once it has waited for so many seconds."""
UNCONFIRMED_DELAYS: Final = (60.0, 600.0)
"""The seconds before the second and the third send of a mail that may have been delivered. It gets no fourth."""
TIME_LIMIT: Final = MAX_TURN_WAIT + CONFIRMATION_TIMEOUT + 300
"""Seconds for one attempt. Five minutes of them are for connecting and for transmitting the mail."""


def _max_concurrency() -> int:
    rate = getattr(settings, "EMAIL_QUEUE_RATE", None)
    if isinstance(rate, int | float) and 0 < rate * RATE_WINDOW < max_connections():
        return math.ceil(rate * RATE_WINDOW)
    return max_connections()


# Both queues share the mailers of their process, and so their connections, their pauses and the rate.
_throttle = Throttle()
_mailers: dict[str, Mailer] = {}


@assign_queue(emails, timeout=TIME_LIMIT, max_concurrency=_max_concurrency())
@assign_queue(
    bulk_emails,
    timeout=TIME_LIMIT,
    max_concurrency=_max_concurrency(),
    burst=BULK_WAIT_THRESHOLDS,
    steady=BULK_WAIT_THRESHOLDS,
)
class MailWorker(Worker[Mail]):
    """Sends the mails of one queue, on as many threads as the worker gives it."""

    def start(self) -> None:
        self._signal_lock = threading.Lock()

    def stop(self) -> None:
        while _mailers:
            _, mailer = _mailers.popitem()
            mailer.close()

    def consume(self, event: Mail) -> None:
        """Sends a mail, and sends the signal ``mail_sent`` or ``mail_refused`` for its recipients."""
        mail = event if event.stored is None else _load_stored_mail(event.stored)
        recipients = mail.only or [*mail.to, *mail.cc, *mail.bcc]
        try:
            receipt = _send(mail)
        except Exception as error:
            _report(mail, recipients, _find_reply(error))
            is_final = isinstance(error, Bury) or current_event().attempt >= emails.max_attempts
            if is_final and not isinstance(error, Outage):
                self._send_signal(mail_refused, mail, recipients, reason=str(error))
            raise
        _report(mail, receipt.accepted, receipt.reply)
        # The other recipients have received the mail, so each refused one is retried in an event of its own.
        publish(receipt.remaining)
        if event.stored is not None:
            try:
                StoredMail.objects.filter(pk=event.stored).update(content=b"")
            except DatabaseError:  # not raised, because a retry would send the mail twice
                log.exception(
                    "email %d was sent, but its content could not be deleted from the database. It is not sent again",
                    event.stored,
                )
        self._send_signal(mail_sent, mail, receipt.accepted)

    def _send_signal(self, signal: Signal, mail: Mail, recipients: Sequence[str], **more: str) -> None:
        """Sends the signal once for each recipient. The application's receivers need not be thread-safe."""
        with self._signal_lock:
            for recipient in recipients:
                signal.send_robust(None, recipient=address_of(recipient), message_id=mail.message_id, **more)


def _send(mail: Mail) -> Receipt:
    """Sends the mail with its mailer. While that is paused, raises Outage, or Bury once the mail has waited too
    long."""
    event = current_event()
    alias = mailer_alias(mail.mailer)
    mailer = _mailers.get(alias) or _mailers.setdefault(alias, Mailer(mail.mailer, _throttle))
    waited = 0.0 if event.first_failed is None else time.time() - event.first_failed
    try:
        return mailer.send(mail, event.id, waited)
    except MailboxUnavailable as error:
        # An ordinary failure would count against the queue, and three full mailboxes would raise an alarm.
        delay = error.seconds or random.uniform(0, min(emails.backoff * 2 ** (event.attempt - 1), MAX_BACKOFF))
        raise Retry(str(error), after=delay, max_attempts=emails.max_attempts) from error
    except Unconfirmed as error:
        reason = f"the mail server did not confirm it, but may have delivered it: {error}"
        earlier_sends = count_unconfirmed(current_attempt().messages[0].headers)
        if earlier_sends >= len(UNCONFIRMED_DELAYS):
            raise Bury(reason) from error
        delay = UNCONFIRMED_DELAYS[earlier_sends]
        raise UnconfirmedRetry(reason, after=delay, max_attempts=emails.max_attempts) from error
    except Paused as pause:
        if waited >= MAX_WAIT or event.attempt >= emails.max_attempts:
            raise Bury(f"it has waited too long for its mailer: {pause}") from pause.__cause__
        is_shared_queue = has_several_mailers()
        delay = pause.delay(waited=0.0)
        if is_shared_queue or not pause.seconds:
            delay = pause.delay(waited - SHORT_WAIT)
        may_hold = pause.affects_all and not is_shared_queue
        raise Outage(str(pause), after=delay, lasted=pause.outage_seconds, hold=may_hold) from pause.__cause__


def _report(mail: Mail, recipients: Sequence[str], reply: str) -> None:
    """Has the history keep the recipients that this attempt was for, and the server's reply."""
    addresses = as_addressed(recipients, [*mail.to, *mail.cc, *mail.bcc])
    current_attempt().steps = StepReport(fields={"recipient": addresses}, reply=reply)


def _find_reply(error: BaseException | None) -> str:
    while isinstance(error, Exception):
        failure = error.failure if isinstance(error, RecipientRefused) else describe_error(error)
        if failure.is_reply:
            return failure.reason
        error = error.__cause__
    return ""


def _load_stored_mail(key: int) -> Mail:
    """Returns a large mail from the database. Raises Bury if it was deleted, and Drop if it was already sent."""
    stored = on_primary(StoredMail.objects).filter(pk=key).first()
    if stored is None:
        raise Bury("it is no longer stored: it is older than EMAIL_QUEUE_KEEP, or its recipient was forgotten")
    if not stored.content:
        raise Drop("it was sent already")
    return msgspec.json.decode(bytes(stored.content), type=Mail)
