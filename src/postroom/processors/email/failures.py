"""Reads the errors of mail backends, and asks ``causes`` what they are charged to.

Anymail, requests and botocore are optional, so their exceptions are recognised by the names of their classes."""

import re
import smtplib
import ssl
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from traceback import walk_tb
from typing import Any, Final

from django.core.mail import EmailMessage

from postroom.processors.retry_after import parse_retry_after

from .causes import Cause, Source, find_cause
from .smtp import address_of

MAX_REASON: Final = 500
"""Characters."""

_ENHANCED_STATUS = re.compile(r"#?([245]\.\d{1,3}\.\d{1,3})\b")
_SECRET_NAME = re.compile(r"(?!_).*(key|token|secret|password)")
_EXPLAINING_FIELDS = {"message", "errormessage", "error", "errors", "description", "detail", "reject_reason"}
_WIDEST_CAUSE_FIRST = (
    Cause.ACCOUNT,
    Cause.TOO_MANY_CONNECTIONS,
    Cause.CONNECTION,
    Cause.POSTPONED,
    Cause.DEFERRED,
    Cause.MAILBOX,
    Cause.UNEXPLAINED,
    Cause.REFUSED,
)
_SMTP_SOURCES = (
    (smtplib.SMTPConnectError | smtplib.SMTPHeloError | smtplib.SMTPAuthenticationError, Source.HANDSHAKE),
    (smtplib.SMTPSenderRefused, Source.MAIL_FROM),
    (smtplib.SMTPResponseException, Source.DATA),
)


@dataclass(frozen=True)
class Failure:
    """Why a mail was not sent.

    ``reason`` has the provider's words on one line. ``retry_after`` is the seconds that the provider asks us to
    wait. ``is_about_address`` says that the reply is to RCPT TO, and that its status names no policy. Without
    ``is_reply``, the reason is an exception's message, which may quote the mail."""

    cause: Cause
    reason: str
    retry_after: float | None = None
    is_about_address: bool = field(default=False, compare=False)
    is_reply: bool = field(default=True, compare=False)


def describe_error(error: Exception, *, is_opening: bool = False) -> Failure:
    """Describes what a backend's ``send_messages`` has raised, or with ``is_opening`` its ``open``.

    If an SMTP server has refused all recipients for different causes, the widest one counts. So the cause is
    ``REFUSED`` only if each recipient is refused for good."""
    if isinstance(error, smtplib.SMTPRecipientsRefused) and error.recipients:
        failures = [describe_refusal(code, text) for code, text in error.recipients.values()]
        return min(failures, key=lambda failure: _WIDEST_CAUSE_FIRST.index(failure.cause))
    if isinstance(error, smtplib.SMTPResponseException):
        source = next(source for kind, source in _SMTP_SOURCES if isinstance(error, kind))
        return _describe_smtp_reply(Source.HANDSHAKE if is_opening else source, error.smtp_code, error.smtp_error)
    response = _read_response(getattr(error, "response", None), getattr(error, "backend", None))
    if "anymail.AnymailRecipientsRefused" in _class_names(error):
        return _describe_status("rejected", response)
    if response is not None:
        return _describe_response(response, is_opening=is_opening)
    return _describe_exception(error, Source.OPENING_ERROR if is_opening else Source.SENDING_ERROR)


def describe_refusal(code: int, text: bytes | str) -> Failure:
    """Describes the SMTP reply to one RCPT TO."""
    return _describe_smtp_reply(Source.RCPT_TO, code, text)


def refused_recipients(message: EmailMessage) -> dict[str, Failure]:
    """Returns the addresses that did not get the mail, although Anymail has raised no exception. With another backend
    there are none."""
    status = getattr(message, "anymail_status", None)
    if status is None:
        return {}
    response = _read_response(status.esp_response, backend=None)
    failures = {
        address: _describe_status(recipient.status, response)
        for address, recipient in status.recipients.items()
        if recipient.status in ("rejected", "invalid", "failed")
    }
    if response is None or response.status < 400:
        return failures
    # Postmark refuses the whole mail for one invalid address. Anymail then reports the others as "unknown".
    failure = _describe_response(response, is_opening=False)
    if failures:
        failure = Failure(Cause.DEFERRED, failure.reason)
    return dict.fromkeys(status.recipients, failure) | failures


def describe_confirmation(code: int, text: bytes) -> str:
    """Returns the SMTP reply to the end of DATA on one line."""
    return _one_line(f"{code} {text.decode(errors='replace')}")


def describe_acceptance(message: EmailMessage, accepted: list[str]) -> str:
    """Returns what a provider has answered Anymail for the accepted recipients. With another backend it is empty."""
    status = getattr(message, "anymail_status", None)
    if status is None:
        return ""
    response = _read_response(status.esp_response, backend=None)
    words = [] if response is None else [f"HTTP {response.status}"]
    addresses = set(map(address_of, accepted))
    for address, recipient in status.recipients.items():
        if address.lower() in addresses:
            reference = f" as {recipient.message_id}" if recipient.message_id else ""
            words.append(f"{recipient.status}{reference}")
    return _one_line(" ".join(dict.fromkeys(words)))


def _describe_smtp_reply(source: Source, code: int, reply: bytes | str) -> Failure:
    text = reply.decode(errors="replace") if isinstance(reply, bytes) else str(reply)
    match = _ENHANCED_STATUS.match(text)
    codes: tuple[str, ...] = (str(code),)
    if match is not None:
        status = match[1]
        codes += (status,)
        text = text.replace(f"\n{status}", " ")  # Each line repeats it, even in the middle of a sentence.
    is_about_address = source is Source.RCPT_TO and not codes[-1].startswith("5.7.")
    return Failure(find_cause(source, codes, text), _one_line(f"{code} {text}"), is_about_address=is_about_address)


@dataclass(frozen=True)
class _Response:
    """What a provider's API has answered. ``code`` is the provider's own code for the error, or empty."""

    status: int
    code: str
    text: str
    headers: Mapping[str, str]


def _read_response(response: Any, backend: object) -> _Response | None:
    """Reads a response of botocore or of requests. Returns None for anything else."""
    if isinstance(response, dict):
        return _read_botocore_response(response)
    if not isinstance(getattr(response, "status_code", None), int):
        return None
    try:
        body = response.json()
    except ValueError:  # A page of HTML is not from the API, and may show the request.
        body = "" if response.text.lstrip().startswith("<") else response.text
    code = body.get("ErrorCode") if isinstance(body, dict) else None
    text = _explanation(body) or str(getattr(response, "reason", None) or "")
    return _Response(response.status_code, str(code or ""), _hide_secrets(text, backend), response.headers)


def _read_botocore_response(response: dict[str, Any]) -> _Response | None:
    metadata = response.get("ResponseMetadata")
    if metadata is None:
        return None
    codes = {result.get("Status") for result in response.get("BulkEmailEntryResults", ())}
    code = codes.pop() if len(codes) == 1 else response.get("Error", {}).get("Code")
    # The explanation of a wrong signature goes on with the signed request, which has the session's token.
    text = _explanation(response).partition("The Canonical String")[0]
    return _Response(metadata.get("HTTPStatusCode", 0), code or "", text, metadata.get("HTTPHeaders", {}))


def _explanation(body: object) -> str:
    """Returns the sentences of a JSON body that explain an error. Its other fields may repeat the request."""
    return " ".join(dict.fromkeys(_sentences(body)))


def _sentences(value: object) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, list):
        for item in value:
            yield from _sentences(item)
    elif isinstance(value, dict):
        for name, item in value.items():
            is_list_of_results = isinstance(item, list) and all(isinstance(result, dict) for result in item)
            if name.lower() in _EXPLAINING_FIELDS or is_list_of_results:
                yield from _sentences(item)


def _hide_secrets(text: str, backend: object) -> str:
    """Removes the backend's keys from a text, because a provider may repeat one that it does not accept."""
    for name, value in getattr(backend, "__dict__", {}).items():
        if _SECRET_NAME.match(name) and isinstance(value, str) and value:
            text = re.sub(rf"(?<![\w-]){re.escape(value)}(?![\w-])", "***", text)
    return text


def _describe_response(response: _Response, *, is_opening: bool) -> Failure:
    code = f"{response.status}/{response.code}" if response.code else str(response.status)
    cause = find_cause(Source.API, (code,), response.text)
    if is_opening and cause in (Cause.REFUSED, Cause.UNEXPLAINED, Cause.DEFERRED):  # No mail was involved.
        cause = Cause.ACCOUNT
    own_code = f" ({response.code})" if response.code else ""
    retry_after = parse_retry_after(response.headers.get("retry-after", ""))
    return Failure(cause, _one_line(f"HTTP {response.status}{own_code} {response.text}"), retry_after)


def _describe_status(status: str, response: _Response | None) -> Failure:
    text = "" if response is None else response.text
    return Failure(
        find_cause(Source.ANYMAIL_STATUS, (status,), text), _one_line(f"{status}: {text}" if text else status)
    )


def _describe_exception(error: BaseException, source: Source) -> Failure:
    """Describes an exception that has no reply of the provider."""
    if "anymail.AnymailAPIError" in _class_names(error) and error.__cause__ is not None:
        error = error.__cause__
    names = _class_names(error)
    text = str(error)
    if "botocore.BotoCoreError" in names or "requests.RequestException" in names:
        # Their messages can have the URL, a header with the key, or the mail itself.
        network_error = _find_network_error(error)
        names += _class_names(network_error) if network_error else ()
        names += ("postroom.FailedHandshake",) if network_error and _is_from_handshake(network_error) else ()
        text = str(network_error or "")
    elif "anymail.AnymailError" in names:
        text = " ".join(str(argument) for argument in error.args)
    cause = find_cause(source, names, text)
    if text.startswith("Header values"):  # Django goes on with the value.
        text = text.partition(" (got ")[0]
    kind = type(error).__name__
    return Failure(cause, _one_line(f"{kind}: {text}" if text else kind), is_reply=False)


def _find_network_error(error: BaseException) -> OSError | None:
    """Returns the error of the socket or of TLS that an HTTP client has wrapped."""
    seen_errors: list[BaseException] = []
    current: BaseException | None = error
    while current is not None and current not in seen_errors:
        if isinstance(current, OSError) and _package_of(type(current)) in ("builtins", "socket", "ssl", "http"):
            return current
        seen_errors.append(current)
        current = current.__cause__ or current.__context__
    return None


def _is_from_handshake(error: OSError) -> bool:
    return any(frame.f_code is ssl.SSLSocket.do_handshake.__code__ for frame, _ in walk_tb(error.__traceback__))


def _class_names(error: BaseException) -> tuple[str, ...]:
    return tuple(f"{_package_of(kind)}.{kind.__name__}" for kind in type(error).__mro__)


def _package_of(kind: type) -> str:
    return kind.__module__.partition(".")[0]


def _one_line(text: str) -> str:
    """Returns the text without line breaks and control characters, and no longer than ``MAX_REASON``."""
    line = " ".join(text.split())
    line = line if len(line) <= MAX_REASON else line[: MAX_REASON - 1] + "…"
    return "".join(character if character.isprintable() else "?" for character in line)
