"""Which reports of mail servers block an address."""

import pytest

from postroom.processors.inbound_mail.bounces import bounces, record_bounce
from postroom.processors.inbound_mail.mime import parse

pytestmark = pytest.mark.django_db

ADA = "ada@b.example"
SERVER = "From: MAILER-DAEMON@a.example\n"
FORGED = f"<{ADA}>: 550 5.1.1 User unknown"
FORMATS = {
    "standard": "Content-Type: message/delivery-status\n\n"
    "Final-Recipient: rfc822; {to}\nAction: failed\nStatus: {status}\nDiagnostic-Code: smtp; {said}\n",
    "exim": "X-Failed-Recipients: {to}\n\nThe following address(es) failed:\n\n  {to}\n"
    "    host mx.spamfilter.example [192.0.2.1]: {said}\n\n------ This is a copy of the message ------\n\nspam",
    "qmail": "\nThis is a permanent error.\n\n<{to}>:\nRemote host said: {said}\n\n"
    "<bob@b.example>:\nSorry, no mailbox here by that name. (#5.1.1)\n\n--- Below this line is a copy of it.\n",
    "exchange": "\nYour message\n  Subject: Spam\ndid not reach:\n\n{to} on Friday\n    {said}\n",
}
GONE = [
    "550 5.1.1 Destinataire inconnu",
    "550 5.0.0 No such user here",
    "550 5.1.1 No such user. Check the address and try again. a1-450 b2.451 - smtp",
    "550 5.2.1 The email account that you tried to reach is disabled",
    "554 5.0.0 delivery error: This user doesn't have a b.example account",
    "550 5.4.1 Recipient address rejected: Access denied",
    "550 5.1.10 RESOLVER.ADR.RecipientNotFound",
    "550 5.4.4 Name service error for name=b.example type=A: Host not found",
]
NOT_GONE = [
    "550 5.2.1 This user is receiving mail at a rate that is too high",
    "550 5.1.0 192.0.2.1 is not allowed to send from a.example, says its SPF record",
    "550 5.1.1 Sender address rejected: User unknown",
    "550 5.1.1 Your server is on a block list",
    "550 5.1.8 Domain not found",
    "550 5.7.26 This mail has failed DMARC",
    "550 5.1.1 Mailbox full",
    "552 5.2.2 The account is inactive and over quota",
    "550 5.4.1 Relay access denied",
    "550 5.4.4 Name service error for name=b.example type=MX: Malformed or unexpected name server reply",
    "550 5.4.4 Name service error for name=relay.a.example type=A: Host not found",
    "450 4.1.1 User unknown",
    "550 5.7.25 Host not found for 192.0.2.1",
    "550 5.0.0 Sending domain does not exist",
    "550 5.7.1 Your account has been disabled",
    "550 5.7.1 Reply-To address does not exist",
    "550 5.1.1 Absenderadresse existiert nicht",
    "550 5.1.2 Host not found (non-authoritative)",
    "550 5.0.0 Refused by 10.5.1.1",
]


def blocks(report: str) -> bool:
    record_bounce(parse(report.encode()), ADA)
    return bounces(ADA)


@pytest.mark.parametrize("form", FORMATS)
def test_only_a_missing_mailbox_blocks_an_address(form: str) -> None:
    for said in NOT_GONE:
        assert not blocks(SERVER + FORMATS[form].format(to=ADA, status=said.split()[1], said=said)), said
    for number, said in enumerate(GONE):
        to = f"spam{number}@b.example"
        record_bounce(parse((SERVER + FORMATS[form].format(to=to, status=said.split()[1], said=said)).encode()), to)
        assert bounces(to), said


@pytest.mark.parametrize("form", FORMATS)
@pytest.mark.parametrize(
    "said",
    [
        "450 User unknown",
        "451-No such user",
        "421: Host not found",
        "Error [4.1.1] User unknown",
        "Deferred: Host not found",
        "Transient failure: Host not found",
        "Host not found. Delivery will be retried.",
        "Host not found. The server will keep trying.",
        "Host not found. Delivery attempts will continue.",
    ],
)
def test_a_temporary_failure_blocks_no_address(form: str, said: str) -> None:
    assert not blocks(SERVER + FORMATS[form].format(to=ADA, status="5.0.0", said=said))


@pytest.mark.parametrize(
    "heading",
    [
        "Original message:",
        "  ORIGINAL MESSAGE",
        "Your original mail was:",
        "Original message headers:",
        "Returned mail:",
    ],
)
def test_only_the_text_above_the_returned_mail_counts(heading: str) -> None:
    assert not blocks(f"{SERVER}\n<{ADA}>: 550 Refused\n\n{heading}\n\n{FORGED}")
    assert blocks(f"{SERVER}\n{FORGED}\n\n{heading}\n\nThis is no spam.")


@pytest.mark.parametrize("opening", ["The original message was received at 10:00", "Returned mail: see below"])
def test_a_report_may_begin_by_mentioning_the_returned_mail(opening: str) -> None:
    assert blocks(f"{SERVER}\n{opening}\n\n{FORGED}")


@pytest.mark.parametrize(("status", "gone"), [("5.1.1", True), ("5.4.4", False), ("5.2.2", False), ("4.4.1", False)])
def test_the_status_decides_a_bounce_without_a_diagnostic(status: str, gone: bool) -> None:
    assert blocks(FORMATS["standard"].format(to=ADA, status=status, said="")) is gone


@pytest.mark.parametrize(
    "report",
    [
        f"From: {ADA}\nAuto-Submitted: auto-replied\n\nI am away. You wrote: {FORGED}",
        f"{SERVER}\nWe have received this:\n> {FORGED}",
        f"{SERVER}\nIt came back.\nSubject: {FORGED}",
        f"{SERVER}\n<{ADA}>: 550 Refused\n\n--- Original message follows.\n\n{FORGED}",
        f"{SERVER}\n<{ADA}>: 550 Refused\n\nReceived: from a.example\n\n{FORGED}",
        f"{SERVER}\n<{ADA}>: 550 Refused\n\nOriginal message: {FORGED}",
        f"{SERVER}\n<n{ADA}>: 550 5.1.1 User unknown",
        f"{SERVER}Content-Type: multipart/mixed; boundary=b\n\n--b\nContent-Type: message/rfc822\n\n{FORGED}\n--b--",
    ],
)
def test_what_a_person_wrote_blocks_no_address(report: str) -> None:
    assert not blocks(report)
