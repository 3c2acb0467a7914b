"""What the errors of real backends are charged to: Anymail's for the providers' APIs, and Django's for SMTP."""

import socket
import ssl
from collections.abc import Iterator
from decimal import Decimal
from typing import Any

import pytest
import trustme
from anymail.exceptions import AnymailAPIError, AnymailConfigurationError
from django.core.mail import EmailMessage
from django.core.mail.backends.smtp import EmailBackend as SMTPBackend
from django.utils.module_loading import import_string

from postroom.processors.email.causes import Cause
from postroom.processors.email.failures import Failure, describe_error, refused_recipients
from testbed import smtp
from testbed.mail_api import CUT, MailApi, Reply

pytestmark = pytest.mark.filterwarnings("ignore::anymail.exceptions.AnymailNotSupportedWarning")  # SendGrid

REFUSED, DEFERRED, ACCOUNT, CONNECTION = Cause.REFUSED, Cause.DEFERRED, Cause.ACCOUNT, Cause.CONNECTION
UNEXPLAINED = Cause.UNEXPLAINED
KEY = "a-secret-key"
INACTIVE = "inactive addresses: ada@example.com. Inactive recipients are ones that have generated a hard bounce."
NOT_ALLOWED = "Domain example.com is not allowed to send"

POSTMARK = [  # Where the words are short, they are the name that Postmark's documentation gives the code.
    (ACCOUNT, 401, 10, "Request does not contain a valid Server token."),
    (ACCOUNT, 422, 405, "Not allowed to send"),
    (ACCOUNT, 422, 413, "Account May Not Send"),
    (ACCOUNT, 429, 429, "Rate Limit Exceeded"),
    (CONNECTION, 422, 100, "Maintenance"),
    (
        DEFERRED,
        422,
        400,
        "The 'From' address you supplied (shop@example.com) is not a Sender Signature on your account.",
    ),
    (DEFERRED, 422, 401, "Sender signature not confirmed"),
    (DEFERRED, 422, 300, "Invalid 'From' address: 'shop@example.com' is not a verified sender signature."),
    (
        DEFERRED,
        422,
        412,
        "While your account is pending approval, all recipient addresses must share the same domain",
    ),
    (REFUSED, 422, 300, "Invalid 'To' address: 'ada@example.com'."),
    (REFUSED, 422, 300, "Invalid metadata content. Field names are limited to 20 characters"),
    (REFUSED, 422, 406, f"You tried to send to a recipient that has been marked as inactive. Found {INACTIVE}"),
    (REFUSED, 422, 411, "Forbidden attachment type"),
]
MAILGUN = [
    (ACCOUNT, 420, f"{NOT_ALLOWED}: recipient limit exceeded, try again after Mon, 25 Aug 2025 07:00:31 UTC"),
    (DEFERRED, 403, f"{NOT_ALLOWED}: Sandbox subdomains are for test purposes only. Please add your own domain"),
    (DEFERRED, 403, f"{NOT_ALLOWED} large batches yet"),
    (DEFERRED, 400, "Rejected: Only 10 recipients per request is allowed on probation."),
    (DEFERRED, 422, "The from.email domain must be verified in your account to send emails."),  # MailerSend's words
    (DEFERRED, 404, "Domain not found: example.com"),
    (UNEXPLAINED, 400, "'to' parameter is not a valid address. please check documentation"),
]
SENDGRID = [
    (ACCOUNT, 401, "The provided authorization grant is invalid, expired, or revoked"),
    (ACCOUNT, 401, "Maximum credits exceeded"),
    (DEFERRED, 403, "The from address does not match a verified Sender Identity."),
    (UNEXPLAINED, 400, "Does not contain a valid address."),
]
SES = [  # Without words, the code is from the API's description in botocore.
    (ACCOUNT, 400, "ThrottlingException", "Daily message quota exceeded"),
    (ACCOUNT, 429, "TooManyRequestsException", "Maximum sending rate exceeded"),
    (ACCOUNT, 403, "UnrecognizedClientException", "The security token included in the request is invalid"),
    (UNEXPLAINED, 400, "MessageRejected", "Sending paused for this account."),
    (ACCOUNT, 400, "AccountSuspendedException", ""),
    (ACCOUNT, 400, "SendingPausedException", ""),
    (ACCOUNT, 400, "LimitExceededException", ""),
    (DEFERRED, 400, "MessageRejected", "Email address is not verified. The following identities failed the check"),
    (DEFERRED, 400, "MailFromDomainNotVerifiedException", ""),
    (DEFERRED, 404, "NotFoundException", ""),
    (UNEXPLAINED, 400, "MessageRejected", ""),
    (UNEXPLAINED, 400, "BadRequestException", ""),
]
REPLIES = {
    "postmark": [
        (cause, Reply(status, {"ErrorCode": code, "Message": text}), text) for cause, status, code, text in POSTMARK
    ],
    "mailgun": [(cause, Reply(status, {"message": text}), text) for cause, status, text in MAILGUN]
    + [(ACCOUNT, Reply(401, "Forbidden"), "Forbidden")],
    "sendgrid": [(cause, Reply(status, {"errors": [{"message": text}]}), text) for cause, status, text in SENDGRID],
}


@pytest.fixture
def api(settings: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[MailApi]:
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with MailApi() as api:
        settings.ANYMAIL = api.anymail_settings(KEY)
        yield api


def anymail(provider: str, **options: Any) -> Any:
    return import_string(f"anymail.backends.{provider}.EmailBackend")(**options)


def new_message(to: tuple[str, ...] = ("ada@example.com",), **attributes: Any) -> EmailMessage:
    message = EmailMessage("Private subject", "Private body", "shop@example.com", to)
    vars(message).update(attributes)
    return message


def failure_of(backend: Any, message: EmailMessage | None = None) -> Failure | None:
    """Sends a mail as the worker does, and describes the exception if there is one."""
    is_opening = True
    try:
        backend.open()
        is_opening = False
        backend.send_messages([message or new_message()])
    except Exception as error:  # noqa: BLE001
        return describe_error(error, is_opening=is_opening)
    finally:
        backend.close()
    return None


@pytest.mark.parametrize("provider", REPLIES)
def test_a_reply_of_an_api_is_charged_to_its_cause(api: MailApi, provider: str) -> None:
    for cause, reply, words in REPLIES[provider]:
        api.replies.append(reply)
        failure = failure_of(anymail(provider))
        assert (failure.cause, failure.reason[-len(words) :]) == (cause, words)
    message = new_message()
    assert failure_of(anymail(provider), message) is None
    assert refused_recipients(message) == {}
    assert api.accepted == [["ada@example.com"]]


@pytest.mark.parametrize(("cause", "status", "code", "text"), SES)
def test_a_reply_of_ses_is_charged_to_its_cause(cause: Cause, status: int, code: str, text: str) -> None:
    """boto3 is too large to install for this, so the response is written as botocore documents it."""
    response = {"Error": {"Code": code, "Message": text}, "ResponseMetadata": {"HTTPStatusCode": status}}
    failure = describe_error(AnymailAPIError(response=response))
    assert failure == Failure(cause, f"HTTP {status} ({code}) {text}".strip())


@pytest.mark.parametrize("provider", REPLIES)
def test_the_status_decides_if_the_words_are_unknown(api: MailApi, provider: str) -> None:
    causes = {
        400: UNEXPLAINED,
        413: REFUSED,
        403: ACCOUNT,
        429: ACCOUNT,
        503: CONNECTION,
        500: DEFERRED,
        404: DEFERRED,
    }
    api.replies.extend(Reply(status, "<html>Private body</html>") for status in causes)
    failures = {status: failure_of(anymail(provider)) for status in causes}
    assert {status: failure.cause for status, failure in failures.items()} == causes
    assert failures[503].reason == "HTTP 503 Service Unavailable"


def test_mandrills_words_outweigh_its_statuses(api: MailApi) -> None:
    api.replies.append(Reply(500, {"status": "error", "name": "Invalid_Key", "message": "Invalid API key"}))
    for reason in ("unsigned", "hard-bounce"):
        api.replies.append(Reply(200, [{"email": "ada@example.com", "status": "rejected", "reject_reason": reason}]))
    backend = anymail("mandrill", api_url=api.url, api_key=KEY)
    assert [failure_of(backend).cause for _ in range(3)] == [ACCOUNT, DEFERRED, REFUSED]


def test_retry_after_is_read(api: MailApi) -> None:
    waits = {"120": 120, "Thu, 01 Jan 2015 00:00:00 GMT": 0, "soon": None}
    api.replies.extend(Reply(429, headers={"Retry-After": value}) for value in waits)
    assert [failure_of(anymail("mailgun")).retry_after for _ in waits] == list(waits.values())


def test_an_api_that_does_not_answer_may_have_sent_the_mail_only_after_a_timeout(api: MailApi) -> None:
    api.replies.append(CUT)
    assert failure_of(anymail("postmark")).cause is CONNECTION
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{silent.getsockname()[1]}/{KEY}/"
        refused = failure_of(anymail("postmark", api_url=url))
        silent.listen()
        timed_out = failure_of(anymail("postmark", api_url=url, timeout=0.02))
        stalled = failure_of(anymail("postmark", api_url=url.replace("http:", "https:"), timeout=0.2))
    assert (refused.cause, timed_out.cause, stalled.cause) == (CONNECTION, Cause.UNCONFIRMED, CONNECTION)
    assert refused.reason.endswith("Connection refused")
    assert KEY not in refused.reason + timed_out.reason


def test_a_reason_has_neither_the_key_nor_the_mail(api: MailApi) -> None:
    api.replies.append(Reply(401, {"message": f"{KEY} is wrong", "request": {"message": "Private body"}}))
    assert failure_of(anymail("mailgun")) == Failure(ACCOUNT, "HTTP 401 *** is wrong")
    assert failure_of(anymail("postmark", server_token=f"{KEY}\n")) == Failure(ACCOUNT, "InvalidHeader")


def test_a_missing_key_is_charged_to_the_account(settings: Any) -> None:
    settings.ANYMAIL = {}
    with pytest.raises(AnymailConfigurationError) as raised:
        anymail("postmark")
    assert describe_error(raised.value).cause is ACCOUNT


@pytest.mark.parametrize(
    "attributes",
    [{"to": ("nobody",)}, {"tags": ["one", "two"]}, {"metadata": {"price": Decimal(1)}}],
    ids=["an invalid address", "an unsupported feature", "not JSON"],
)
def test_a_mail_that_anymail_cannot_write_is_refused(api: MailApi, attributes: dict[str, Any]) -> None:
    assert failure_of(anymail("postmark"), new_message(**attributes)).cause is REFUSED
    assert api.requests == 0


def test_a_recipient_that_is_left_out_is_reported(api: MailApi) -> None:
    text = f"Message OK, but will not deliver to these {INACTIVE}"
    to = ("ada@example.com", "bob@example.com")
    api.replies.append(Reply(200, {"ErrorCode": 0, "Message": text, "MessageID": "1", "To": ", ".join(to)}))
    message = new_message(to)
    assert failure_of(anymail("postmark"), message) is None
    assert refused_recipients(message) == {"ada@example.com": Failure(REFUSED, f"rejected: {text}")}
    assert refused_recipients(new_message()) == {}


@pytest.mark.parametrize(
    ("code", "text", "causes"),
    [
        (300, "Invalid 'To' address: 'ada@example.com'.", [REFUSED, DEFERRED]),
        (406, "Inactive recipient", [REFUSED, REFUSED]),
    ],
)
def test_nobody_counts_as_reached_if_postmark_refuses_a_mail_and_anymail_does_not_raise(
    api: MailApi, code: int, text: str, causes: list[Cause]
) -> None:
    api.replies.append(Reply(422, {"ErrorCode": code, "Message": text}))
    message = new_message(("ada@example.com", "bob@example.com"))
    assert failure_of(anymail("postmark"), message) is None
    failures = refused_recipients(message)
    assert [failures[address].cause for address in message.to] == causes


def smtp_backend(port: int, **options: Any) -> SMTPBackend:
    return SMTPBackend(host="127.0.0.1", port=port, alias="test", **options)


@pytest.mark.parametrize(
    ("server_options", "options", "cause"),
    [
        ({"connection_limit": 0}, {}, Cause.TOO_MANY_CONNECTIONS),
        ({"password": "new"}, {"username": "shop", "password": "old"}, ACCOUNT),
        ({"password": "new"}, {}, ACCOUNT),
        ({"quota": 0}, {}, ACCOUNT),
        ({}, {"use_tls": True}, ACCOUNT),
        ({}, {"use_ssl": True, "ssl_certfile": "missing.pem"}, ACCOUNT),
        ({}, {"username": "shop", "password": "old"}, ACCOUNT),
        ({"fault": lambda stage, mail: smtp.CUT}, {}, CONNECTION),
    ],
    ids=["limit", "wrong password", "no password", "quota", "no STARTTLS", "no certificate", "no AUTH", "cut"],
)
def test_an_error_of_smtp_is_charged_to_its_cause(server_options: Any, options: Any, cause: Cause) -> None:
    with smtp.MailServer(**server_options) as server:
        assert failure_of(smtp_backend(server.port, **options)).cause is cause


def test_a_certificate_that_is_not_trusted_is_charged_to_the_account() -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    trustme.CA().issue_cert("127.0.0.1").configure_cert(context)
    with smtp.MailServer(tls=context) as server:
        url = f"https://127.0.0.1:{server.port}/"
        backends = [smtp_backend(server.port, use_ssl=True), anymail("postmark", api_url=url, server_token=KEY)]
        failures = [failure_of(backend) for backend in backends]
    assert [(failure.cause, "CERTIFICATE_VERIFY_FAILED" in failure.reason) for failure in failures] == [
        (ACCOUNT, True)
    ] * 2


@pytest.mark.parametrize("attributes", [{"subject": "Private\nsubject"}, {"to": ["a@b@example.com"]}])
def test_a_mail_that_django_cannot_write_is_refused(attributes: dict[str, Any]) -> None:
    with smtp.MailServer() as server:
        failure = failure_of(smtp_backend(server.port), new_message(**attributes))
    assert failure.cause is REFUSED
    assert "Private" not in failure.reason


def test_an_unknown_error_is_the_mails_only_if_the_backend_was_open() -> None:
    assert describe_error(ValueError("odd")) == Failure(DEFERRED, "ValueError: odd")
    assert describe_error(ValueError("odd"), is_opening=True) == Failure(ACCOUNT, "ValueError: odd")
