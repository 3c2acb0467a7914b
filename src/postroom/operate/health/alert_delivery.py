"""Delivers an alert to a webhook or a mail server, and decides whether it was accepted.

A mail that is refused for only some recipients is not sent again. Discord gets only the text, shortened and with
mentions disabled.
"""

import base64
import email.policy
import json
import re
import ssl
from contextlib import closing, suppress
from email.message import EmailMessage
from email.utils import formatdate, getaddresses, make_msgid, parseaddr
from http.client import HTTPException
from smtplib import SMTP, SMTP_SSL, SMTPDataError, SMTPRecipientsRefused, SMTPResponseException, SMTPSenderRefused
from typing import Any, Final
from urllib.parse import SplitResult, parse_qsl, unquote, urlencode, urlsplit
from urllib.request import HTTPErrorProcessor, Request, build_opener

from msgspec import Struct

from postroom.base.formatting import truncate
from postroom.base.text.printable import safe
from postroom.base.version import VERSION

from .alert_messages import AlertMessage

TIMEOUT: Final = 10.0
"""Seconds that the mail server or the webhook may take for each step."""
MAX_RESPONSE_SIZE: Final = 4096
MAX_ANSWER_LENGTH: Final = 300

_DISCORD_PATH: Final = re.compile(r"(/api(?:/v\d+)?/webhooks/\d{17,20}/[\w-]{60,})(?:/slack)?/?")


class Receipt(Struct):
    """The result of sending an alert. ``answer`` describes the receiver's response, or why there was none. A
    ``partial`` delivery is a mail that was accepted for only some of its recipients."""

    accepted: bool
    answer: str
    partial: bool = False


def send(url: str, message: AlertMessage) -> Receipt:
    """Sends a mail, or calls the webhook with JSON. A failure is returned, not raised."""
    url_parts = urlsplit(url)
    is_webhook = url_parts.scheme in ("http", "https")
    try:
        receipt = _call_webhook(url_parts, message) if is_webhook else _send_mail(url_parts, message)
    except SMTPRecipientsRefused as error:
        receipt = Receipt(accepted=False, answer=_describe_refused(error.recipients))
    except SMTPResponseException as error:
        receipt = Receipt(accepted=False, answer=f"answered {_describe_reply(error.smtp_code, error.smtp_error)}")
    except (OSError, HTTPException, ValueError) as error:
        receipt = Receipt(accepted=False, answer=f"could not be used: {error}")
    answer = _mask_secrets(receipt.answer, url_parts, is_webhook=is_webhook)
    answer = truncate(safe(" ".join(answer.split())), MAX_ANSWER_LENGTH)
    receiver = "webhook" if is_webhook else "mail server"
    receipt.answer = f"the {receiver} {answer}"
    return receipt


def _mask_secrets(answer: str, url_parts: SplitResult, *, is_webhook: bool) -> str:
    secrets = []
    if is_webhook:
        # Error pages often quote the request's path, which is a webhook's secret.
        secrets = re.findall(r"[^/&=]{6,}", f"{url_parts.path}/{url_parts.query}")
    if url_parts.password:
        secrets.append(url_parts.password)
    for secret in secrets:
        answer = answer.replace(secret, "***").replace(unquote(secret), "***")
    return answer


def _call_webhook(url_parts: SplitResult, message: AlertMessage) -> Receipt:
    login, _, host = url_parts.netloc.rpartition("@")
    target = url_parts._replace(netloc=host)
    if discord := _DISCORD_PATH.fullmatch(url_parts.path):
        # Without wait, Discord reports success before it has stored the message.
        target = target._replace(path=discord[1], query=urlencode(dict(parse_qsl(url_parts.query), wait="true")))
        payload = message.json_for_discord()
    else:
        payload = message.json()
    # Cloudflare, which Discord uses, refuses urllib's own User-Agent.
    headers = {"Content-Type": "application/json", "User-Agent": f"Postroom/{VERSION}"}
    if login:
        credentials = f"{unquote(url_parts.username or '')}:{unquote(url_parts.password or '')}"
        headers["Authorization"] = f"Basic {base64.b64encode(credentials.encode()).decode()}"
    request = Request(target.geturl(), json.dumps(payload).encode(), headers)  # noqa: S310 - it is HTTP
    with build_opener(_ResponsePassthrough).open(request, timeout=TIMEOUT) as response:
        answer = f"answered {response.status} {response.reason}"
        body = ""
        if 300 <= response.status < 400:
            return Receipt(accepted=False, answer=f"{answer}, a redirect, so its address is wrong or has changed")
        with suppress(OSError, HTTPException):  # the status is enough
            body = response.read(MAX_RESPONSE_SIZE).decode(errors="replace").strip()
    accepted = 200 <= response.status < 300 and not _reports_failure(body)
    return Receipt(accepted=accepted, answer=f"{answer}: {body}" if body else answer)


def _reports_failure(body: str) -> bool:
    """Returns whether the body is a JSON object whose ``ok`` is false, as Slack's Web API sends with status 200."""
    try:
        answer = json.loads(body)
    except ValueError, RecursionError:  # It may have been truncated at MAX_RESPONSE_SIZE.
        return bool(re.match(r'\{[^{]*"ok"\s*:\s*false', body))
    return isinstance(answer, dict) and answer.get("ok") is False


class _ResponsePassthrough(HTTPErrorProcessor):
    """Returns every response as it is. By default, urllib follows a redirect with a GET that lacks the alert."""

    def http_response(self, request: Request, response: Any) -> Any:
        return response

    https_response = http_response


def _send_mail(url_parts: SplitResult, message: AlertMessage) -> Receipt:
    verifying_context = ssl.create_default_context()
    with closing(_connect_to_mail_server(url_parts, verifying_context)) as client:
        client.ehlo()
        if url_parts.scheme == "smtp" and client.has_extn("starttls"):
            # A local mail server often has a certificate that nobody has signed. That matters only for a password.
            client.starttls(context=verifying_context if url_parts.username else None)
        if url_parts.username:
            client.login(unquote(url_parts.username), unquote(url_parts.password or ""))
        recipients = url_parts.path[1:]
        sender, fallback = _choose_senders(url_parts)
        try:
            refused_recipients = client.send_message(_build_mail(message, sender, recipients))
        except SMTPSenderRefused, SMTPRecipientsRefused, SMTPDataError:
            if fallback is None or client.sock is None:
                raise
            refused_recipients = client.send_message(_build_mail(message, fallback, recipients))
        with suppress(OSError):  # the mail has been accepted
            client.quit()
    if refused_recipients:
        return Receipt(accepted=True, answer=_describe_refused(refused_recipients), partial=True)
    return Receipt(accepted=True, answer=f"answered {client.reply_to_data}")


def _connect_to_mail_server(url_parts: SplitResult, tls_context: ssl.SSLContext) -> _MailClient:
    host = url_parts.hostname or ""
    port = url_parts.port or 0
    if url_parts.scheme == "smtps":
        return _TlsMailClient(host, port, timeout=TIMEOUT, context=tls_context)
    return _MailClient(host, port, timeout=TIMEOUT)


def _choose_senders(url_parts: SplitResult) -> tuple[str, str | None]:
    """Returns the sender, and another to try if the server refuses it. Most providers let an account send only as
    itself, but some have logins that merely look like addresses."""
    parameters = dict(parse_qsl(url_parts.query.replace("+", "%2B")))
    if parameters.get("from"):
        return parameters["from"], None
    login = unquote(url_parts.username or "")
    _, first_recipient = getaddresses([url_parts.path[1:]])[0]
    if "@" in login and login != first_recipient:
        return login, first_recipient
    return first_recipient, None


def _build_mail(message: AlertMessage, sender: str, recipients: str) -> EmailMessage:
    mail = EmailMessage(email.policy.default.clone(cte_type="7bit"))
    # The email package would decode an encoded word, which can contain a line break.
    mail["Subject"] = message.subject().replace("=?", "= ?")
    mail["To"] = recipients
    mail["From"] = sender
    mail["Date"] = formatdate()
    _, sender_address = parseaddr(sender)
    _, _, domain = sender_address.rpartition("@")
    mail["Message-ID"] = make_msgid(domain=domain.encode("idna").decode() or None)
    mail.set_content(message.text())
    return mail


class _MailClient(SMTP):
    """Keeps the server's reply to a mail, which usually has the id for finding it in the provider's log."""

    reply_to_data = ""

    def data(self, msg: Any) -> tuple[int, bytes]:
        reply = super().data(msg)
        self.reply_to_data = _describe_reply(*reply)
        return reply


class _TlsMailClient(SMTP_SSL, _MailClient):
    """A ``_MailClient`` that uses implicit TLS."""


def _describe_refused(recipients: dict[str, tuple[int, bytes]]) -> str:
    refusals = (f"{address} ({_describe_reply(*reply)})" for address, reply in recipients.items())
    return f"refused {', '.join(refusals)}"


def _describe_reply(code: int, text: bytes | str) -> str:
    if isinstance(text, bytes):
        text = text.decode(errors="replace")
    return f"{code} {text}"
