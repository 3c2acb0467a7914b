"""Decides which cause a failed mail is charged to. ``RULES`` is the whole decision.

A wrong decision costs most as ``REFUSED``, which loses a mail and blames its recipient, and as ``ACCOUNT``, which
holds up all mail. No table knows every provider's words, so a final refusal that leaves a doubt is ``UNEXPLAINED``,
and the module ``evidence`` decides it."""

import re
from dataclasses import dataclass
from enum import Enum, Flag, auto
from fnmatch import fnmatchcase
from typing import Final

MAX_TEXT: Final = 2000
"""The characters of a reply that are read."""


class Cause(Enum):
    """Why a mail was not sent. It decides what the worker does next."""

    REFUSED = "refused"
    """The recipient or the message is refused for good."""
    UNEXPLAINED = "unexplained"
    """The refusal is final, but does not show whether it concerns this mail or the account."""
    POSTPONED = "postponed"
    """Like ``UNEXPLAINED``, but the refusal is temporary or precedes the recipient, so it never blames one."""
    MAILBOX = "mailbox"
    """The recipient cannot get mail at present. The mail is retried with backoff, and its queue is healthy."""
    DEFERRED = "deferred"
    """This mail alone is retried with backoff."""
    ACCOUNT = "account"
    """All mail of the mailer must wait together."""
    TOO_MANY_CONNECTIONS = "too many connections"
    """The server limits concurrent connections."""
    CONNECTION = "connection"
    """The connection is lost or cannot be made, or the service is down."""
    UNCONFIRMED = "unconfirmed"
    """The whole mail was transmitted, but no reply came. It may have been delivered."""


class Source(Flag):
    """Where a failure comes from. That determines what its codes are."""

    # The codes of an SMTP reply are its number and its enhanced status, such as "550" and "5.1.1".
    HANDSHAKE = auto()
    """The greeting, or the reply to EHLO, STARTTLS or AUTH."""
    MAIL_FROM = auto()
    RCPT_TO = auto()
    DATA = auto()
    API = auto()
    """The code is the HTTP status, followed by the provider's own code if there is one: "401", "422/406"."""
    # The codes of an exception are its classes with their packages, such as "builtins.OSError".
    OPENING_ERROR = auto()
    SENDING_ERROR = auto()
    ANYMAIL_STATUS = auto()
    """The code is the status that Anymail gives a recipient, such as "rejected"."""

    ENVELOPE_OR_DATA = MAIL_FROM | RCPT_TO | DATA
    SMTP = HANDSHAKE | ENVELOPE_OR_DATA
    REPLY = SMTP | API
    REPLY_TO_A_MAIL = ENVELOPE_OR_DATA | API
    ERROR = OPENING_ERROR | SENDING_ERROR


@dataclass(frozen=True)
class Rule:
    """Applies to a failure from one of ``sources`` that has one of ``codes`` and contains ``words``.

    ``codes`` are patterns of ``fnmatch``, separated by spaces. ``words`` is a regular expression in lower case."""

    cause: Cause
    sources: Source
    codes: str = "*"
    words: str = ""

    def applies(self, source: Source, codes: tuple[str, ...], words: str) -> bool:
        return (
            source in self.sources
            and any(fnmatchcase(code, pattern) for code in codes for pattern in self.codes.split())
            and re.search(self.words, words) is not None
        )


REFUSED, DEFERRED, ACCOUNT, CONNECTION = Cause.REFUSED, Cause.DEFERRED, Cause.ACCOUNT, Cause.CONNECTION
MAILBOX, TOO_MANY_CONNECTIONS, UNEXPLAINED = Cause.MAILBOX, Cause.TOO_MANY_CONNECTIONS, Cause.UNEXPLAINED

RULES: Final = (
    # Too many connections. Postfix, Exim and SES say so in the greeting, and Microsoft 365 after DATA.
    Rule(TOO_MANY_CONNECTIONS, Source.SMTP, words=r"too many (\w+ ){0,2}(connections|sessions)"),
    Rule(TOO_MANY_CONNECTIONS, Source.SMTP, words=r"connections? limit|sender thread limit"),
    # Gmail does not name its limit. Parallel connections get these two replies, and fewer do no harm in an outage.
    Rule(TOO_MANY_CONNECTIONS, Source.SMTP, "421", r"try again later, closing connection|temporary system problem"),
    #
    # One recipient. These come before the account's limits, whose words they share.
    Rule(REFUSED, Source.RCPT_TO | Source.DATA, "5.1.1 5.1.2 5.1.3 5.1.10"),
    Rule(MAILBOX, Source.RCPT_TO | Source.DATA, "4.2.2 5.2.121 5.2.122"),  # a full mailbox, Microsoft's rates
    Rule(MAILBOX, Source.RCPT_TO | Source.DATA, words=r"is receiving e?mail|recipient's (\w+ ){0,3}(limit|quota)"),
    Rule(DEFERRED, Source.RCPT_TO, "452 552", r"too many recipients"),  # It is accepted in a mail of its own.
    #
    # One From address, or one recipient of an account on trial. The provider's settings are at fault, so nobody is
    # refused, and the mail goes out when they are corrected. Other mail may pass, so it does not wait.
    Rule(DEFERRED, Source.ENVELOPE_OR_DATA, "5.7.26 5.7.60"),  # It fails DMARC, or belongs to another user.
    Rule(DEFERRED, Source.REPLY_TO_A_MAIL, words=r"sender (identity|signature|address rejected|verif)|to send as\b"),
    Rule(
        DEFERRED,
        Source.REPLY_TO_A_MAIL,
        words=r"(not |un|must be )verified|unconfigured sending domain|configuration set",
    ),
    Rule(DEFERRED, Source.REPLY_TO_A_MAIL, words=r"not authorized to (perform|send from)|access denied: user"),
    Rule(DEFERRED, Source.REPLY_TO_A_MAIL, words=r"for test purposes only|large batches|recipients per request"),
    Rule(DEFERRED, Source.ENVELOPE_OR_DATA, words=r"exception:sendasdenied"),  # Microsoft 365
    Rule(DEFERRED, Source.API, "422/400 422/401 422/412"),  # Postmark: an unconfirmed sender, a pending account
    Rule(DEFERRED, Source.ANYMAIL_STATUS, words=r"^(unsigned|invalid-sender)$"),  # Mandrill
    #
    # The account. Words are needed only for a reply that would otherwise be charged to something else.
    Rule(ACCOUNT, Source.SMTP, "502 530 534 535 538 5.1.8 5.1.90 5.4.5 5.7.57 5.7.23[23] 5.7.[67]??"),
    Rule(
        ACCOUNT,
        Source.REPLY,
        words=r"\b(daily|hourly|monthly|sending|relay|submission) (\w+ ){0,2}(limit|quota|rate\b)",
    ),
    Rule(ACCOUNT, Source.SMTP, words=r"too (much mail|many recipients) from|throttling failure|not allowed to send"),
    Rule(ACCOUNT, Source.SMTP, words=r"submission\.exception:\w*quotaexceeded"),  # Our own mailbox is full.
    Rule(ACCOUNT, Source.SMTP, words=r"relay(ing)? (access )?(denied|disallowed|not permitted)|starttls is required"),
    Rule(ACCOUNT, Source.SMTP, "5??", r"client host rejected|authentication (is )?required"),
    Rule(ACCOUNT, Source.API, "401* 402* 403* 420* 429* 422/10 422/405 422/413 422/429"),  # 422 is Postmark's.
    Rule(
        ACCOUNT, Source.API, "*/Throttling* */LimitExceeded* */ACCOUNT_* */Account* */*SendingPaused* */ExpiredToken*"
    ),
    Rule(ACCOUNT, Source.API, words=r"invalid api key"),  # Mandrill's status is 500.
    #
    # The connection. In SMTP, 503 means that the two sides disagree about its state, and -1 is an unreadable reply.
    Rule(CONNECTION, Source.SMTP, "421 503 -1 4.4.2"),
    Rule(CONNECTION, Source.SMTP, "4??", r"timeout waiting for data"),  # SES closes an idle connection.
    Rule(CONNECTION, Source.API, "408* 502* 503* 504* 422/100"),
    #
    # The place in the dialogue. No mail is involved in the handshake, and no recipient in MAIL FROM.
    Rule(ACCOUNT, Source.HANDSHAKE),
    Rule(MAILBOX, Source.RCPT_TO, "4.1.1 4.1.2 4.2.*"),  # A domain is not found, or the mail is greylisted.
    Rule(REFUSED, Source.MAIL_FROM, "552"),  # It has the mail's size.
    Rule(REFUSED, Source.ENVELOPE_OR_DATA, "5.2.3 5.3.4 5.6.*"),  # the size or the format
    Rule(REFUSED, Source.RCPT_TO, "5.1.6 5.2.1 5.2.2"),
    Rule(REFUSED, Source.RCPT_TO, "5??", r"user unknown|unknown user|^unknown$|no such (user|mailbox)|unrouteable"),
    Rule(REFUSED, Source.API, "413* 422/300 422/402 422/403 422/406 422/410 422/411"),  # 422 is Postmark's.
    Rule(REFUSED, Source.ANYMAIL_STATUS, "rejected invalid"),  # "failed" can be the provider's fault.
    #
    # Any other refusal.
    Rule(Cause.POSTPONED, Source.MAIL_FROM),
    Rule(Cause.POSTPONED, Source.SMTP, "4??"),
    Rule(UNEXPLAINED, Source.SMTP, "5??"),
    Rule(
        UNEXPLAINED, Source.API, "400 422 */MessageRejected */MESSAGE_REJECTED */BadRequest* */InvalidParameterValue"
    ),
    #
    # Exceptions without a reply: the settings are wrong.
    Rule(ACCOUNT, Source.ERROR, "django.ImproperlyConfigured ssl.SSLCertVerificationError"),
    Rule(ACCOUNT, Source.ERROR, "botocore.*Credential* botocore.*Token* botocore.*RegionError"),
    Rule(ACCOUNT, Source.ERROR, "requests.InvalidHeader requests.InvalidURL requests.*Schema"),
    Rule(ACCOUNT, Source.ERROR, "smtplib.SMTPException", r"extension not supported|no suitable authentication"),
    Rule(ACCOUNT, Source.OPENING_ERROR, "builtins.FileNotFoundError"),  # a client certificate
    # The message cannot be written.
    Rule(REFUSED, Source.SENDING_ERROR, "anymail.AnymailInvalidAddress anymail.AnymailUnsupportedFeature"),
    Rule(REFUSED, Source.SENDING_ERROR, "anymail.AnymailSerializationError botocore.ParamValidationError"),
    Rule(REFUSED, Source.SENDING_ERROR, "email.MessageError smtplib.SMTPNotSupportedError"),  # It needs SMTPUTF8.
    Rule(REFUSED, Source.SENDING_ERROR, "builtins.ValueError", r"^(invalid address|header values)"),  # Django
    # The reply is missing. HTTP clients also report a TLS handshake that stalls as a timeout in reading.
    Rule(CONNECTION, Source.ERROR, "postroom.FailedHandshake"),
    Rule(Cause.UNCONFIRMED, Source.SENDING_ERROR, "postroom.NoReply requests.ReadTimeout botocore.ReadTimeoutError"),
    # The network. All exceptions of smtplib and requests are an OSError, whether they are about the network or not.
    Rule(
        CONNECTION, Source.ERROR, "smtplib.SMTPServerDisconnected botocore.ConnectionError botocore.HTTPClientError"
    ),
    Rule(CONNECTION, Source.ERROR, "requests.ConnectionError requests.Timeout requests.ChunkedEncodingError"),
    Rule(DEFERRED, Source.SENDING_ERROR, "smtplib.SMTPException requests.RequestException"),
    Rule(CONNECTION, Source.ERROR, "builtins.OSError"),
    Rule(ACCOUNT, Source.OPENING_ERROR),
)
"""The first rule that applies decides. If none does, the mail is deferred."""

_ECHO = re.compile(
    r"""
      (subject\W{0,2})? (".*" | (?<!\w)['`].*'(?!\w))   # a quotation, which may contain further quotes
    | \bsubject\b.*
    | <[^<>]*>
    | (?<![^\s:;]) [^\s:;]*@\S*
    | https?://\S*
    """,
    re.VERBOSE,
)
"""Text that a reply may quote from the mail. It is ignored, so that an address or a subject cannot match a rule."""


def find_cause(source: Source, codes: tuple[str, ...], text: str) -> Cause:
    """Returns the cause of a failure. ``text`` is the reply or the exception's message."""
    line = " ".join(text[:MAX_TEXT].lower().split())
    words = " ".join(_ECHO.sub(" ", line).split())
    return next((rule.cause for rule in RULES if rule.applies(source, codes, words)), Cause.DEFERRED)
