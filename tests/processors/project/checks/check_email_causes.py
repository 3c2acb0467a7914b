"""Which cause the replies of SMTP servers are charged to. ``check_email_failures.py`` has the APIs.

The replies are those of the providers' documentation and of users' logs, without their links and trailing advice.
"RFC" marks a reply that only has the standard's code, in words of our own."""

import smtplib

import pytest

from postroom.processors.email.causes import Cause
from postroom.processors.email.failures import MAX_REASON, Failure, describe_error, describe_refusal

REFUSED, DEFERRED, ACCOUNT, CONNECTION = Cause.REFUSED, Cause.DEFERRED, Cause.ACCOUNT, Cause.CONNECTION
MAILBOX, TOO_MANY = Cause.MAILBOX, Cause.TOO_MANY_CONNECTIONS
UNEXPLAINED, POSTPONED = Cause.UNEXPLAINED, Cause.POSTPONED
SUBMISSION = "STOREDRV.Submission.Exception"

REPLIES = {
    "Gmail": [
        ("AUTH", ACCOUNT, "535 5.7.1 Username and Password not accepted."),
        ("AUTH", ACCOUNT, "454 4.7.0 Too many login attempts, please try again later."),
        ("AUTH", ACCOUNT, "454 4.7.0 Cannot authenticate due to temporary system problem."),
        ("EHLO", ACCOUNT, "501 5.5.4 HELO/EHLO argument is invalid."),
        ("EHLO", TOO_MANY, "421 4.7.0 Try again later, closing connection. (EHLO)"),
        ("DATA", TOO_MANY, "421 4.3.0 Temporary System Problem.  Try again later (10)."),
        ("MAIL", ACCOUNT, "530 5.7.0 Must issue a STARTTLS command first."),
        ("MAIL", ACCOUNT, "530 5.5.1 Authentication Required."),
        ("MAIL", ACCOUNT, "550 5.7.0 Mail relay denied."),
        ("MAIL", POSTPONED, "550 5.7.0 Mail Sending denied."),
        ("MAIL", POSTPONED, "550 5.7.1 Invalid credentials for relay."),
        ("DATA", ACCOUNT, "550 5.4.5 Daily user sending limit exceeded."),
        ("DATA", ACCOUNT, "550 5.7.1 Daily SMTP relay limit exceeded for customer."),
        ("RCPT", ACCOUNT, "450 4.2.1 Peak SMTP relay limit exceeded for customer. This is a temporary error."),
        ("MAIL", CONNECTION, "421 4.7.0 Connection expired, try reconnecting."),
        ("MAIL", CONNECTION, "451 4.4.2 Timeout - closing connection."),
        ("RCPT", CONNECTION, "503 5.5.1 MAIL first."),
        ("GREETING", CONNECTION, "421 4.4.5 Server busy, try again later."),
        ("RCPT", MAILBOX, "450 4.2.1 The user you are trying to contact is receiving mail too quickly."),
        ("RCPT", MAILBOX, "550 5.2.1 The user you are trying to contact is receiving mail at a rate that prevents"),
        ("RCPT", MAILBOX, "452 4.2.2 The email account that you tried to reach is over quota."),
        (
            "RCPT",
            DEFERRED,
            "452 4.5.3 Your message has too many recipients. For more information regarding Google's sending limits",
        ),
        ("DATA", POSTPONED, "451 4.3.0 Mail server temporarily rejected message."),
        ("DATA", UNEXPLAINED, "550 5.7.1 Email quota exceeded."),
        ("DATA", DEFERRED, "550 5.7.26 This message does not have authentication information"),
        ("RCPT", REFUSED, "550 5.1.1 The email account that you tried to reach does not exist."),
        ("RCPT", REFUSED, "550 5.2.1 The email account that you tried to reach is disabled."),
        ("RCPT", REFUSED, "552 5.2.2 The email account that you tried to reach is over quota."),
        ("MAIL", REFUSED, "552 5.2.3 Your message exceeded Google's message size limits."),
        ("DATA", UNEXPLAINED, "552 5.7.0 Our system detected an illegal attachment on your message."),
    ],
    "Microsoft 365": [
        ("DATA", TOO_MANY, "432 4.3.2 Concurrent connections limit exceeded."),
        ("DATA", TOO_MANY, "432 4.3.2 STOREDRV.ClientSubmit; sender thread limit exceeded"),
        ("AUTH", ACCOUNT, "535 5.7.139 Authentication unsuccessful, basic authentication is disabled."),
        ("MAIL", ACCOUNT, "530 5.7.57 Client not authenticated to send mail."),
        ("MAIL", ACCOUNT, "451 5.7.3 STARTTLS is required to send mail"),
        ("MAIL", ACCOUNT, "421 4.4.2 Message submission rate for this client has exceeded the configured limit"),
        ("DATA", ACCOUNT, f"554 5.2.0 {SUBMISSION}:SubmissionQuotaExceededException"),
        ("DATA", ACCOUNT, f"554 5.2.2 mailbox full; {SUBMISSION}:QuotaExceededException.MapiExceptionQuotaExceeded"),
        ("DATA", UNEXPLAINED, f"554 5.2.0 {SUBMISSION}:OutboundSpamException"),
        ("DATA", UNEXPLAINED, "550 5.2.252 Sender throttled due to continuous send as denied errors."),
        ("RCPT", ACCOUNT, "550 5.1.8 Access denied, bad outbound sender"),
        ("RCPT", ACCOUNT, "550 5.7.233 Your message can't be sent because your tenant exceeded its daily limit"),
        ("DATA", DEFERRED, "554 5.2.252 SendAsDenied; ada@example.com not allowed to send as bob@example.com"),
        ("DATA", DEFERRED, f"554 5.2.0 {SUBMISSION}:SendAsDeniedException.MapiExceptionSendAsDenied"),
        ("DATA", DEFERRED, "550 5.7.60 SMTP; Client does not have permissions to send as this sender"),
        ("DATA", POSTPONED, "432 4.3.2 STOREDRV.Deliver; recipient thread limit exceeded"),
        ("RCPT", MAILBOX, "550 5.2.122 Recipient's per hour message receive limit exceeded"),
        ("RCPT", ACCOUNT, "550 5.7.606 Access denied, banned sending IP [192.0.2.1]"),
        ("RCPT", REFUSED, "550 5.1.10 Recipient not found"),
    ],
    "SES": [
        ("GREETING", TOO_MANY, "421 Too many concurrent SMTP connections"),
        ("AUTH", ACCOUNT, "535 Authentication Credentials Invalid"),
        ("AUTH", ACCOUNT, "454 Temporary authentication failure"),
        ("MAIL", ACCOUNT, "530 Authentication required"),
        ("DATA", ACCOUNT, "454 Throttling failure: Daily message quota exceeded"),
        ("DATA", ACCOUNT, "454 Throttling failure: Maximum sending rate exceeded"),
        ("DATA", UNEXPLAINED, "554 Message rejected: Sending paused for this account."),
        ("MAIL", CONNECTION, "451 Timeout waiting for data from client"),
        ("DATA", POSTPONED, "451 Temporary service failure"),
        (
            "DATA",
            DEFERRED,
            "554 Message rejected: Email address is not verified. The following identities failed the check in region"
            " US-EAST-1: ada@example.com",
        ),
        (
            "DATA",
            DEFERRED,
            "554 Access denied: User `arn:aws:iam::1:user/smtp' is not authorized to perform `ses:SendRawEmail' on"
            " resource `arn:aws:ses:us-west-2:1:identity/ada@example.com'",
        ),
    ],
    "Mailgun": [
        ("AUTH", ACCOUNT, "535 5.7.0 Your account is on probation and domains are limited to 100 messages / hour."),
        ("DATA", UNEXPLAINED, "554 Your account is on probation and domains are limited to 100 messages / hour."),
        ("DATA", ACCOUNT, "421 Domain example.com is not allowed to send: Please activate your Mailgun account."),
    ],
    "SendGrid": [
        ("AUTH", ACCOUNT, "451 Authentication failed: Maximum credits exceeded"),
        ("MAIL", POSTPONED, "550 Unauthenticated senders not allowed"),
        ("DATA", DEFERRED, "550 The from address does not match a verified Sender Identity."),
    ],
    "Postfix": [
        ("GREETING", TOO_MANY, "421 4.7.0 mail.example.com Error: too many connections from 192.0.2.1"),
        ("MAIL", ACCOUNT, "450 4.7.1 Error: too much mail from 192.0.2.1"),
        ("RCPT", ACCOUNT, "450 4.7.1 Error: too many recipients from 192.0.2.1"),
        ("RCPT", UNEXPLAINED, "554 5.7.1 <ada@example.com>: Recipient address rejected: Access denied"),
        ("RCPT", ACCOUNT, "554 5.7.1 <ada@example.com>: Relay access denied"),
        ("RCPT", ACCOUNT, "554 5.7.1 <unknown[192.0.2.1]>: Client host rejected: Access denied"),
        ("MAIL", CONNECTION, "421 4.4.2 mail.example.com Error: timeout exceeded"),
        ("RCPT", DEFERRED, "553 5.7.1 <shop@example.com>: Sender address rejected: not owned by user ada"),
        ("RCPT", MAILBOX, "450 4.2.0 <ada@example.com>: Recipient address rejected: Greylisted"),
        (
            "RCPT",
            REFUSED,
            "550 5.1.1 <ada@example.com>: Recipient address rejected: User unknown in relay recipient table",
        ),
    ],
    "Exim": [
        ("GREETING", TOO_MANY, "421 Too many concurrent SMTP connections; please try again later."),
        ("RCPT", ACCOUNT, "550 relay not permitted"),
        ("MAIL", CONNECTION, "421 too many messages in this connection"),
        ("RCPT", DEFERRED, "550 Sender verify failed"),
        ("RCPT", DEFERRED, "550 Sender verification failed"),
        ("RCPT", REFUSED, "550 Unrouteable address"),
    ],
    "others": [
        ("RCPT", ACCOUNT, "553 Relaying disallowed"),  # Zoho
        ("DATA", ACCOUNT, "502 5.7.0 Your SMTP account is not yet activated."),  # Brevo
        ("DATA", UNEXPLAINED, "550 Too many requests. You can only make 2 requests per second."),  # Resend
    ],
    "RFC": [
        ("GREETING", ACCOUNT, "554 No service here"),
        ("STARTTLS", ACCOUNT, "454 4.7.0 TLS not available"),
        ("RCPT", ACCOUNT, "550 5.7.1 Authentication is required"),
        ("RCPT", UNEXPLAINED, "554 5.7.1 You have exceeded your quota"),
        ("MAIL", POSTPONED, "550 Not from you"),
        ("RCPT", DEFERRED, "552 Too many recipients"),
        ("RCPT", POSTPONED, "450 Not now"),
        ("RCPT", MAILBOX, "452 4.2.2 The mailbox has reached its daily quota"),
        ("RCPT", MAILBOX, "550 The recipient's hourly limit is reached"),
        ("RCPT", UNEXPLAINED, "550 Rate limit reached"),
        ("RCPT", REFUSED, "550 5.1.1 Unknown, and each further one lowers your sending limit"),
        ("RCPT", REFUSED, "550 Unknown"),
        ("DATA", UNEXPLAINED, "554 Not this one"),
    ],
}
ROWS = [(provider, *row) for provider, rows in REPLIES.items() for row in rows]
HANDSHAKE = ("GREETING", "EHLO", "STARTTLS", "AUTH")


def describe(stage: str, reply: str) -> Failure:
    """Describes the exception that smtplib raises for a reply."""
    number, _, words = reply.partition(" ")
    code, text = int(number), words.encode()
    errors = {
        "GREETING": smtplib.SMTPConnectError(code, text),
        "EHLO": smtplib.SMTPHeloError(code, text),
        "STARTTLS": smtplib.SMTPResponseException(code, text),
        "AUTH": smtplib.SMTPAuthenticationError(code, text),
        "MAIL": smtplib.SMTPSenderRefused(code, text, "shop@example.com"),
        "RCPT": smtplib.SMTPRecipientsRefused({"ada@example.com": (code, text)}),
        "DATA": smtplib.SMTPDataError(code, text),
    }
    return describe_error(errors[stage], is_opening=stage in HANDSHAKE)


@pytest.mark.parametrize("provider", REPLIES)
def test_a_reply_is_charged_to_its_cause(provider):
    found = [describe(stage, reply) for stage, _, reply in REPLIES[provider]]
    assert found == [Failure(cause, " ".join(reply.split())) for _, cause, reply in REPLIES[provider]]


def test_no_reply_in_the_handshake_is_charged_to_the_mail():
    causes = {describe(stage, reply).cause for *_, reply in ROWS for stage in HANDSHAKE}
    assert causes == {ACCOUNT, CONNECTION, TOO_MANY}


def test_a_refused_login_is_the_accounts_even_if_the_backend_logs_in_while_it_sends():
    assert describe_error(smtplib.SMTPAuthenticationError(501, b"5.5.2 Cannot decode response")).cause is ACCOUNT


def test_the_accounts_faults_are_recognised_at_every_stage_of_a_mail():
    """Postfix and Exim delay their refusals until RCPT TO, and a relay repeats its provider's after DATA."""
    replies = [reply for _, stage, cause, reply in ROWS if cause is ACCOUNT and stage not in HANDSHAKE]
    assert {describe(stage, reply).cause for reply in replies for stage in ("MAIL", "RCPT", "DATA")} == {ACCOUNT}


@pytest.mark.parametrize(
    "echo",
    [
        "<{address}@example.com>: not wanted",
        "no mailbox {address}@example.com here",
        '"{words}"@example.com is not wanted',
        'we do not want "{words}"',
        "we do not want 'It's \"{words}\"'",
        "not wanted, Subject: {words}",
    ],
)
def test_what_a_reply_repeats_from_the_mail_does_not_change_the_cause(echo):
    texts = [reply.partition(" ")[2] for *_, reply in ROWS] + ["quota", "ratelimit"]
    echoes = [echo.format(words=text, address=text.replace(" ", "-")) for text in texts]
    assert {describe_refusal(550, f"5.7.1 {text}").cause for text in echoes} == {UNEXPLAINED}
    assert {describe_refusal(450, f"4.7.1 {text}").cause for text in echoes} == {POSTPONED}


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (ConnectionResetError(), CONNECTION),
        (TimeoutError(), CONNECTION),
        (smtplib.SMTPNotSupportedError("SMTPUTF8 not supported by server"), REFUSED),
        (smtplib.SMTPNotSupportedError("SMTP AUTH extension not supported by server."), ACCOUNT),
        (smtplib.SMTPException("odd"), DEFERRED),
    ],
)
def test_an_error_without_a_reply_is_charged_to_its_cause(error, cause):
    assert describe_error(error).cause is cause


def test_a_reply_of_several_lines_is_read_as_one():
    failure = describe_refusal(550, b"5.7.1 Daily SMTP relay\n5.7.1 limit exceeded for customer.")
    assert failure == Failure(ACCOUNT, "550 5.7.1 Daily SMTP relay limit exceeded for customer.")


def test_a_reason_is_short_and_printable():
    reason = describe_refusal(550, b"no\x00\x1b\xff\r\nway " * 10_000).reason
    assert reason.startswith("550 no??\ufffd way no")
    assert len(reason) == MAX_REASON


@pytest.mark.parametrize(
    ("other", "cause"),
    [
        ((550, b"unknown"), REFUSED),
        ((450, b"later"), POSTPONED),
        ((550, b"no"), UNEXPLAINED),
        ((550, b"5.4.5 quota"), ACCOUNT),
    ],
)
def test_a_mail_is_refused_only_if_each_recipient_is(other, cause):
    error = smtplib.SMTPRecipientsRefused({"gone@example.com": (550, b"unknown"), "ada@example.com": other})
    assert describe_error(error).cause is cause
