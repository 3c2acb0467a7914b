"""Sends one mail after another with one instance of a backend."""

import logging
import selectors
import smtplib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from email.errors import MessageError
from email.utils import parseaddr
from functools import partial
from typing import Any, NamedTuple

from django.core.mail import EmailMessage
from django.core.mail.backends.filebased import EmailBackend as FileBackend
from django.core.mail.backends.smtp import EmailBackend as SMTPBackend

from postroom import Bury

from .causes import Cause
from .failures import Failure, describe_acceptance, describe_confirmation, describe_error, refused_recipients
from .message import QueuedMessage
from .queues import Mail
from .sending import create_backend, is_plain_smtp
from .smtp import address_of, render_for_smtp

log = logging.getLogger(__name__)

DEFAULT_TIMEOUT = 60.0
"""Seconds that an SMTP server may take to reply, unless Django's settings give a timeout."""
CONFIRMATION_TIMEOUT = 600.0
"""The least seconds to wait for the reply to the end of DATA, whatever the settings say (RFC 5321, section
4.5.3.2.6). A server that is still scanning a mail delivers it even if the sender hangs up."""
MAX_MAILS_PER_SESSION = 10
"""Exim keeps any further mail of a session until its next queue run, and its replies do not say so."""
MAX_REFUSALS_PER_MAIL = 9
"""After more refused recipients, Postfix delays each reply by a second, and later ends the session."""

_MALFORMED = (ValueError, LookupError, MessageError)
_SHARED_CAUSES = (Cause.ACCOUNT, Cause.TOO_MANY_CONNECTIONS, Cause.CONNECTION, Cause.UNCONFIRMED)


class Receipt(NamedTuple):
    """The recipients that the provider has ``accepted`` with its ``reply``, and copies of the mail for the others."""

    accepted: list[str]
    remaining: list[Mail]
    reply: str = ""


class RecipientRefused(Exception):
    """A backend has not raised an error, although it reports that the mail's only recipient was refused."""

    def __init__(self, failure: Failure) -> None:
        super().__init__(failure.reason)
        self.failure = failure


class NoReply(smtplib.SMTPException):
    """The server has received a whole mail, but has neither accepted nor refused it."""


def create_connection(mailer: str) -> Connection:
    """Returns a connection for the mailer, which is not open yet."""
    backend = create_backend(mailer)
    if is_plain_smtp(type(backend)):
        return SmtpConnection(backend)
    if isinstance(backend, SMTPBackend):
        return CustomSmtpConnection(backend)
    return Connection(backend)


class Connection:
    """A backend that stays open between mails. Only one thread may use it at a time."""

    def __init__(self, backend: Any) -> None:
        self._backend = backend

    def is_alive(self) -> bool:
        """Returns False if the connection is known to be lost."""
        return True

    def open(self) -> None:
        """Opens the backend unless it is open. Call it before each mail."""
        if not isinstance(self._backend, FileBackend):  # An open one would keep writing to a deleted file.
            self._backend.open()

    def close(self) -> None:
        try:
            self._backend.close()
        except Exception:  # No mail depends on it.
            log.debug("a connection for mail could not be closed", exc_info=True)

    def send(self, mail: Mail) -> Receipt:
        """Sends the mail. Raises the backend's errors, RecipientRefused, and Bury if the mail is malformed. If only
        some of its addresses are malformed, the receipt has a copy for the other recipients instead."""
        try:
            return self._send(mail)
        except Exception as error:
            if describe_error(error).cause in _SHARED_CAUSES:
                raise
            copies = _separate_malformed_addresses(mail)
            if not copies:
                raise
            return Receipt([], copies)

    def _send(self, mail: Mail) -> Receipt:
        message = QueuedMessage(mail)
        try:
            self._backend.send_messages([message])
        except BaseException:
            self.close()  # The backend's state is unknown.
            raise
        failures = {address.lower(): failure for address, failure in refused_recipients(message).items()}
        recipients = message.recipients()
        refused = [recipient for recipient in recipients if address_of(recipient) in failures]
        if refused and len(recipients) == 1:
            raise RecipientRefused(failures[address_of(refused[0])])
        accepted = [recipient for recipient in recipients if recipient not in refused]
        # An API has no envelope apart from the headers.
        copies = [replace(mail, to=[recipient], cc=[], bcc=[]) for recipient in refused]
        return Receipt(accepted, copies, describe_acceptance(message, accepted))


class SmtpConnection(Connection):
    """Django's SMTP backend. This class talks to the server itself, to learn which recipients it refuses."""

    def __init__(self, backend: Any) -> None:
        super().__init__(backend)
        if getattr(backend, "timeout", None) is None:
            backend.timeout = DEFAULT_TIMEOUT
        self._envelopes: list[list[str]] = []  # the recipients of each transaction for the current mail
        self._refusal_count = 0  # in the current transaction
        self._transaction_count = 0  # in the current session
        self._reply_code = 0  # the latest one for the current mail
        self._confirmation = ""  # of the current mail

    @property
    def _client(self) -> smtplib.SMTP | None:
        client = getattr(self._backend, "connection", None)
        return client if isinstance(client, smtplib.SMTP) else None

    def is_alive(self) -> bool:
        """Returns False if the server has closed the idle connection, or has announced that it will.

        It sends no NOOP, which would cost a round trip for each mail, and which Exim allows only ten times."""
        if self._client is None:
            return True  # A subclass may not use smtplib.
        if self._client.sock is not None:
            with selectors.DefaultSelector() as selector:
                selector.register(self._client.sock, selectors.EVENT_READ)
                if not selector.select(timeout=0):
                    return True
        self._abort()
        return False

    def open(self) -> None:
        """Opens the backend unless it is open, and begins a new session if this one has had enough mails."""
        if self._transaction_count >= MAX_MAILS_PER_SESSION:
            self.close()
        if self._client is None:
            self._transaction_count = 0
        try:
            self._backend.open()
        except BaseException as error:  # The next mail must not use an unauthenticated connection.
            self._abort()
            if isinstance(error, OSError) and not isinstance(error, smtplib.SMTPException) and error.errno:
                error.filename = f"{self._backend.host}:{self._backend.port}"  # makes the message name the server
            raise

    def _send(self, mail: Mail) -> Receipt:
        """Raises smtplib's errors, unless these concern only single ones of several recipients."""
        self._envelopes = []
        self._reply_code = 0
        self._confirmation = ""
        try:
            with self._wrapping("rcpt", self._limit_refusals), self._wrapping("getreply", self._await_confirmation):
                recipients, refused = self._transmit(mail)
        except (
            smtplib.SMTPRecipientsRefused,
            smtplib.SMTPResponseException,
            smtplib.SMTPServerDisconnected,
        ) as error:
            cause = describe_error(error).cause
            if cause is Cause.CONNECTION:
                self._abort()
            if not self._should_split(error, cause):
                raise
            recipients = refused = self._envelopes[0]
        except BaseException:  # This includes the handler's time limit.
            self._abort()
            raise
        accepted = [recipient for recipient in recipients if recipient not in refused]
        return Receipt(accepted, [replace(mail, only=[recipient]) for recipient in refused], self._confirmation)

    def _should_split(self, error: Exception, cause: Cause) -> bool:
        """Returns whether each recipient of the failed mail should be tried in a mail of its own."""
        if len(self._envelopes) != 1 or len(self._envelopes[0]) == 1:
            return False
        if cause is Cause.CONNECTION:  # A server may end the session because of the recipients that it has refused.
            return self._refusal_count > 0
        return isinstance(error, smtplib.SMTPRecipientsRefused) and cause not in _SHARED_CAUSES

    @contextmanager
    def _wrapping(self, method: str, wrapper: Callable[..., Any]) -> Iterator[None]:
        """Replaces a method of smtplib's client in the block. The wrapper's first argument is the original method."""
        client = self._client
        if client is None:
            yield
            return
        setattr(client, method, partial(wrapper, getattr(client, method)))
        try:
            yield
        finally:
            delattr(client, method)

    def _limit_refusals(self, rcpt: Callable[..., tuple[int, bytes]], *args: Any, **kwargs: Any) -> tuple[int, bytes]:
        """Counts the recipients that the server refuses. After ``MAX_REFUSALS_PER_MAIL``, the remaining ones are
        deferred without asking the server, so that the accepted ones get the mail."""
        if self._refusal_count >= MAX_REFUSALS_PER_MAIL:
            return 452, b"4.5.3 Too many recipients were refused, so this one was not tried"
        code, text = rcpt(*args, **kwargs)
        if code >= 400 and code != 421:  # 421 is about the session.
            self._refusal_count += 1
        return code, text

    def _await_confirmation(self, getreply: Callable[[], tuple[int, bytes]]) -> tuple[int, bytes]:
        """Waits longer for the reply to the end of DATA than for others, and raises NoReply if none comes."""
        if self._reply_code == 354:  # That reply has asked for the content.
            self._reply_code, text = _read_confirmation(self._client, getreply)
            self._confirmation = describe_confirmation(self._reply_code, text)
        else:
            self._reply_code, text = getreply()
        return self._reply_code, text

    def _begin_transaction(self, recipients: list[str]) -> None:
        self._envelopes.append(recipients)
        self._refusal_count = 0
        self._transaction_count += 1

    def _transmit(self, mail: Mail) -> tuple[list[str], list[str]]:
        """Returns all recipients of the envelope, and the refused ones."""
        sender, recipients, content = _render(mail)
        recipients = mail.only or recipients
        self._begin_transaction(recipients)
        refused = self._backend.connection.sendmail(sender, recipients, mail.whole or content)
        return recipients, list(refused)

    def _abort(self) -> None:
        """Closes the connection without sending QUIT, which would wait for a server that may not reply."""
        client = self._client
        if client is not None:
            self._backend.connection = None
            client.close()


class CustomSmtpConnection(SmtpConnection):
    """A subclass of Django's SMTP backend that sends in its own way, for example to sign or redirect mails."""

    def _transmit(self, mail: Mail) -> tuple[list[str], list[str]]:
        message = QueuedMessage(mail)
        refused: list[str] = []

        def watch_envelope(sendmail: Any, from_addr: str, to_addrs: Any, *args: Any, **kwargs: Any) -> Any:
            """Keeps to ``mail.only``, and records the refused recipients, because Django discards them."""
            mailboxes = [to_addrs] if isinstance(to_addrs, str) else to_addrs
            recipients = [parseaddr(mailbox)[1] for mailbox in mailboxes]
            # A backend that redirects mails may have none of them.
            recipients = [recipient for recipient in recipients if recipient in mail.only] or recipients
            self._begin_transaction(recipients)
            refusals = sendmail(from_addr, recipients, *args, **kwargs)
            refused.extend(refusals)
            return refusals

        try:
            with self._wrapping("sendmail", watch_envelope):
                self._backend.send_messages([message])
        except _MALFORMED:
            _render(mail)  # This raises Bury if the mail is at fault, and not the backend.
            raise
        recipients = [recipient for envelope in self._envelopes for recipient in envelope]
        return recipients or message.recipients(), refused


def _read_confirmation(client: Any, getreply: Callable[[], tuple[int, bytes]]) -> tuple[int, bytes]:
    timeout = client.sock.gettimeout()
    client.sock.settimeout(max(timeout or 0.0, CONFIRMATION_TIMEOUT))
    try:
        code, text = getreply()
    except smtplib.SMTPServerDisconnected as error:
        raise NoReply(str(error)) from error
    if code == -1:
        raise NoReply("The reply is unreadable")
    client.sock.settimeout(timeout)
    return code, text


def _render(mail: Mail) -> tuple[str, list[str], bytes]:
    try:
        return render_for_smtp(QueuedMessage(mail))
    except _MALFORMED as error:
        raise Bury(f"the mail is malformed{_blame_recipient(mail)}: {error}") from error


def _blame_recipient(mail: Mail) -> str:
    """Returns a clause if a recipient's address is at fault. Those who may not read the mail get to see it."""
    for recipient in filter(_is_malformed, [*mail.to, *mail.cc, *mail.bcc]):
        local_part, _, _ = address_of(recipient).rpartition("@")
        fault = "is invalid" if local_part.isascii() else "is not ASCII before the @"
        return f", because a recipient's address {fault}"
    return ""


def _separate_malformed_addresses(mail: Mail) -> list[Mail]:
    """Returns a copy of the mail without its malformed recipients, and a copy for each of those. Returns nothing
    unless the mail has recipients of both kinds."""
    recipients = dict.fromkeys([*mail.to, *mail.cc, *mail.bcc])
    if mail.only or len(recipients) == 1:
        return []
    malformed = [recipient for recipient in recipients if _is_malformed(recipient)]
    if not malformed or len(malformed) == len(recipients):
        return []

    def well_formed(field: list[str]) -> list[str]:
        return [recipient for recipient in field if recipient not in malformed]

    for_the_others = replace(mail, to=well_formed(mail.to), cc=well_formed(mail.cc), bcc=well_formed(mail.bcc))
    return [for_the_others, *(replace(mail, to=[recipient], cc=[], bcc=[]) for recipient in malformed)]


def _is_malformed(recipient: str) -> bool:
    try:
        render_for_smtp(EmailMessage(from_email="sender@example.com", to=[recipient]))
    except Exception:  # noqa: BLE001 - Python's parser raises errors of many classes, such as AttributeError.
        return True
    return False
