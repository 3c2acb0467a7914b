"""Answers to mails: from the address in a notification to the message in the channel."""

import subprocess
import sys
from email.message import EmailMessage

import pytest
from django.conf import settings as chat
from django.core.cache import cache

from postroom.processors.inbound_mail.accept import LARGEST, accept
from postroom.processors.inbound_mail.addresses import Target, address_for, bounce_address, read
from postroom.processors.inbound_mail.bounces import bounces
from postroom.processors.inbound_mail.queues import inbound_mails
from teams.conversation import say
from teams.models import Message

QUOTE = "\n\nOn 17 Dec 2026, at 16:37, Chat <chat@localhost> wrote:\n> old\n"


@pytest.fixture
def bob(make_user, team):
    return make_user("bob@example.com", team)


@pytest.fixture
def address(team, bob) -> str:
    """Where Bob answers what was said in #general."""
    return address_for(team.channels.get(), bob)


def mail(text="Yes!", sender="bob@example.com", number=1, **headers) -> bytes:
    message = EmailMessage()
    message["From"], message["Message-ID"] = sender, f"<{number}@example.com>"
    for name, value in headers.items():
        message[name.replace("_", "-")] = value
    message.set_content(text + QUOTE)
    return message.as_bytes()


def said() -> list[tuple[str, str]]:
    return list(Message.objects.values_list("author__email", "text"))


@pytest.mark.medium
def test_the_mail_about_missed_messages_is_answered(ada, bob, team, postroom, mailoutbox):
    say(team.channels.get(), ada, "@bob, are you there?")
    postroom.drain()
    (notification,) = mailoutbox
    (address,) = notification.reply_to
    assert notification.from_email == bounce_address(bob)
    assert notification.message()["From"] == chat.DEFAULT_FROM_EMAIL
    assert accept("bob@example.com", [address], mail())[0].startswith("250 ")
    postroom.drain()
    assert said()[1:] == [("bob@example.com", "Yes!")]
    assert postroom.published("push")[1].notification is None, "who answers has read it, so the push is withdrawn"
    assert [event.payload["html"] for event in postroom.live_events() if event.payload["type"] == "message"][1:] == [
        "<p>Yes!</p>\n"
    ]


@pytest.mark.parametrize(
    ("text", "reason"),
    [("x" * 4001, "A message may have 4,000 characters."), ("   ", "A message needs some text.")],
    ids=["long", "empty"],
)
def test_the_author_is_told_of_an_answer_that_is_not_posted(address, postroom, mailoutbox, text, reason):
    accept("eve@example.com", [address], mail(text, sender="eve@example.com"))
    accept("bob@example.com", [address], mail(text))
    postroom.drain()
    assert said() == []
    (refusal,) = mailoutbox
    assert refusal.to == ["bob@example.com"]
    assert f"not posted in #general. {reason}" in refusal.body
    assert refusal.message()["Auto-Submitted"] == "auto-replied"
    accept("bob@example.com", refusal.reply_to, mail("x" * 4000, number=2))
    postroom.drain()
    assert said() == [("bob@example.com", "x" * 4000)]


def test_a_mail_that_is_delivered_again_posts_once(address, postroom):
    for _ in range(2):
        accept("bob@example.com", [address], mail())
    accept("bob@example.com", [address], mail("No!"))  # some programs use the same Message-ID again
    postroom.drain()
    assert [text for _, text in said()] == ["Yes!", "No!"]


@pytest.mark.parametrize(
    "text",
    [
        "The numbers of today:\n\n------------\nRevenue: 100\nCosts: 180\nProfit: -80\n\nSo we must stop.",
        "I agree.\n—\nBut do NOT deploy today.",
        "Deploy it now.\n--\nNo, wait: not before Monday!",
        "Call me on 12 May or 13 May at 5, or write to ada@example.com:\n\nIt is urgent.",
        "Of 12, 13 and 14 May I prefer this:",
        "Die Mail ist gesendet.",
        "My answer is below.",
        "Inline styles are the problem.",
    ],
)
def test_what_people_write_is_not_taken_for_a_quote(address, postroom, text):
    accept("bob@example.com", [address], mail(text) + b"> old\n")
    postroom.drain()
    assert said() == [("bob@example.com", text)]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("above", "recognised"),
    [
        ("From: Chat <chat@localhost>\nSent: Thursday, 17 December\nTo: Bob\nSubject: {subject}\n", True),
        ("Chat <chat@localhost> schrieb am Do., 17. Dez. 2026, 16:37:\n", True),
        ("Chat ({address}) wrote:\n", False),
    ],
)
def test_an_unmarked_quote_shows_no_secrets(ada, bob, team, postroom, mailoutbox, above, recognised):
    say(team.channels.get(), ada, "@bob, are you there?")
    postroom.drain()
    (notification,) = mailoutbox
    (address,) = notification.reply_to
    old = above.format(subject=notification.subject, address=address) + notification.body
    assert "/unsubscribe/?token=" in old
    answer = f"From: bob@example.com\nSubject: Re: {notification.subject}\n\nYes!\n\n{old}"
    accept("bob@example.com", [address], answer.encode())
    postroom.drain()
    text = said()[-1][1]
    assert text == "Yes!" if recognised else text.startswith("Yes!\n\nChat … wrote:")
    assert "token=" not in text


def test_a_sender_in_another_encoding_is_accepted(address, postroom):
    assert accept("b\udcf6b@example.com", [address], mail())[0].startswith("250 ")
    postroom.drain()
    assert said() == [("bob@example.com", "Yes!")]


def test_names_and_types_can_be_used_in_headers(address, postroom, monkeypatch):
    received = []
    monkeypatch.setattr("teams.answers.receive", lambda channel, mail: received.append(mail))
    content = b"""Subject: =?utf-8?q?Order=0ABcc:_eve@evil.example?=
Content-Type: multipart/mixed; boundary=b

--b
Content-Type: image/<b>png; name="=?utf-8?q?a=0Ab.png?="

--b
Content-Type: image/png; name*=utf-8''a%E2%80%AEgnp.exe

--b--
"""
    accept("eve@evil.example", [address], content)
    postroom.drain()
    (mail,) = received
    assert mail.subject == "Order Bcc: eve@evil.example"
    files = [(file.name, file.type) for file in mail.attachments]
    assert files == [("a b.png", "application/octet-stream"), ("agnp.exe", "image/png")]


def test_two_programs_do_not_answer_each_other_for_ever(address, postroom, monkeypatch):
    monkeypatch.setattr("postroom.processors.inbound_mail.workers.MOST_ANSWERS", 2)
    cache.clear()  # it counts them
    for number in range(3):
        accept("bob@example.com", [address], mail("We have got your mail.", number=number))
    assert postroom.drain(raises=False).buried == 1
    assert len(said()) == 2


@pytest.mark.medium
def test_the_largest_mail_arrives(address, postroom):
    parts = (b"From: bob@example.com\nContent-Type: multipart/mixed; boundary=b\n\n--b\n\nYes!\n", b"\n--b--\n")
    photo = b"--b\nContent-Type: image/x-raw\n\n"
    content = parts[0] + photo + b"\xff" * (LARGEST - sum(map(len, (*parts, photo)))) + parts[1]
    assert accept("bob@example.com", [address], content)[0].startswith("250 ")
    postroom.drain()
    assert said() == [("bob@example.com", "Yes!")]


@pytest.mark.parametrize(
    "forged",
    [
        {"sender": "eve@example.com"},
        {"sender": '"bob@example.com" <eve@example.com>'},
        {"Authentication_Results": "mx.example.com; dmarc=fail (p=reject) header.from=example.com"},
        {"Authentication_Results": "mx.example.com; spf=fail smtp.mailfrom=eve@example.com"},
        {"Authentication_Results": "mx.example.com; spf=softfail; dmarc=none"},
        {"Auto_Submitted": "auto-replied"},
        {"Auto_Submitted": "Auto-Replied (vacation); owner-email=bob@example.com", "Precedence": "bulk"},
    ],
)
def test_nobody_posts_for_bob(address, postroom, forged):
    accept("eve@example.com", [address], mail(**forged))
    assert postroom.drain().dropped == 1
    assert said() == []


def test_a_forger_cannot_add_a_result_that_outweighs_a_failed_check(address, postroom):
    results = b"Authentication-Results: mx.example.com; spf=fail\nAuthentication-Results: evil.example; dmarc=pass\n"
    accept("eve@evil.example", [address], results + mail())
    postroom.drain()
    assert said() == []


@pytest.mark.parametrize(
    "headers",
    [
        {"Auto_Submitted": "no"},
        {"Auto_Submitted": "No (a comment; (with another))"},
        {"Auto_Submitted": "(a comment) no; reason=typed"},
        {"Auto_Submitted": "auto-forwarded"},
        {"Precedence": "list"},
        {"Authentication_Results": "mx.example.com; spf=fail; dkim=pass; dmarc=pass"},
    ],
)
def test_what_bob_has_written_arrives_also_if_it_is_forwarded(address, postroom, headers):
    accept("forwarder@example.org", [address], mail(**headers))
    postroom.drain()
    assert said() == [("bob@example.com", "Yes!")]


@pytest.mark.parametrize("precedence", ["bulk", "Junk (a comment)"])
def test_a_mail_that_may_be_automatic_is_kept_as_a_dead_letter(address, postroom, precedence):
    accept("bob@example.com", [address], mail(Precedence=precedence))
    assert postroom.drain(raises=False).buried == 1
    assert said() == []


@pytest.mark.parametrize(
    ("senders", "who"),
    [
        ('"Bob \\"B\\" (Sales), @home" <Bob@Example.com>', "bob"),
        ("Bób B. O'Neil <bob@example.com>", "bob"),
        ("eve@evil.example\nFrom: bob@example.com", "unclear"),
        # Mail servers find another address in these, or none.
        ('bob@example.com (") <eve@evil.example> (")', "unclear"),
        (f"bob@example.com{' ' * 5000}<eve@evil.example>", "unclear"),
        ("<bob@example.com(x).evil.example>", "unclear"),
        ("bob@example.com <eve>", "unclear"),
        ("bob@example.com>", "unclear"),
        ("[ <bob@example.com>", "unclear"),
        ("bob@example.com\xa0", "unclear"),
    ],
)
def test_only_a_clear_sender_is_bob(address, postroom, senders, who):
    accept("eve@evil.example", [address], f"From: {senders}\n\nYes!\n".encode())
    postroom.drain()
    assert said() == ([("bob@example.com", "Yes!")] if who == "bob" else [])


@pytest.mark.parametrize(
    ("results", "posted"),
    [
        (["mx.example.com; dmarc=pass", "other.example; dmarc=fail"], 1),
        (["mx.example.com; dmarc=none"], 1),  # the domain does not use DMARC
        (["mx.example.com; spf=fail", "mx.example.com; dmarc=none"], 0),
        (["mx.example.com; spf=fail", "mx.example.com; dmarc=pass"], 1),
        (["mx.example.com;" + " dkim=pass header.d=evil.example;" * 200 + " dmarc=fail"], 0),
        (["mx.example.com; spf=pass", "other.example; dmarc=pass"], 0),
        ([], 0),
    ],
)
def test_our_own_mail_server_must_have_checked_the_sender(address, postroom, settings, results, posted):
    settings.INBOUND_MAIL_AUTHSERV_ID = "mx.example.com"
    lines = "".join(f"Authentication-Results: {result}\n" for result in results)
    accept("bob@example.com", [address], lines.encode() + mail())
    postroom.drain()
    assert len(said()) == posted


def test_who_has_left_the_team_cannot_answer(address, bob, team, postroom):
    team.members.remove(bob)
    accept("bob@example.com", [address], mail())
    assert postroom.drain().dropped == 1


def test_an_address_cannot_be_guessed(address, team, bob, settings):
    channel = team.channels.get()
    local, _, domain = address.partition("@")
    assert domain == "reply.localhost"
    assert len(local) <= 64
    assert local.isalnum()
    assert read(address.upper()) == Target("teams.Channel", channel.pk, bob.pk)
    for number in range(len(local)):
        wrong = "x" if local[number] != "x" else "y"
        assert read(f"{local[:number]}{wrong}{local[number + 1 :]}@{domain}") is None
    assert read(f"0{address}") is None, "the same number, so one mail would arrive twice"
    assert read("postmaster@reply.localhost") is None
    assert read("@") is None
    assert read("1@x") is None
    settings.SECRET_KEY_FALLBACKS = [settings.SECRET_KEY]
    settings.SECRET_KEY = "new"
    assert read(address) is not None


@pytest.mark.parametrize(
    ("content", "reply"),
    [
        (b"x" * (LARGEST + 1), "552 5.3.4 "),
        (b"Received: x\n" * 51 + b"\n", "554 5.4.6 "),
        (b"".join(b"Content-Type: multipart/mixed; boundary=%d\n\n--%d\n" % (n, n) for n in range(20)), "554 5.6.0 "),
        (b"Content-Type: multipart/mixed; boundary=x\n\n" + b"--x\n\n" * 300, "554 5.6.0 "),
    ],
    ids=["large", "loop", "deep", "many"],
)
def test_bombs_and_loops_are_refused(address, postroom, content, reply):
    (answer,) = accept("", [address], content)
    assert answer.startswith(reply)
    assert postroom.published(inbound_mails) == []


def test_a_mistake_of_ours_leaves_the_mail_with_its_server(address, postroom, monkeypatch):
    monkeypatch.setattr("postroom.processors.inbound_mail.accept.parse", lambda _: 1 / 0)
    assert accept("bob@example.com", [address], mail()) == ["451 4.3.0 Try again later"]


REPORT = """From: MAILER-DAEMON@mx.example.com
Content-Type: multipart/report; report-type=delivery-status; boundary=b

--b

The mail could not be delivered.
--b
Content-Type: message/delivery-status

Reporting-MTA: dns; mx.example.com

Final-Recipient: rfc822; {to}
Action: failed
Status: {status}
Diagnostic-Code: smtp; 550 {status} no such user
--b--
"""


@pytest.mark.medium
def test_who_cannot_be_reached_gets_no_more_mails(address, ada, bob, team, postroom, mailoutbox, client):
    for to, status in (("bob@example.com", "5.2.2"), ("eve@example.com", "5.1.1")):
        accept("", [bounce_address(bob)], REPORT.format(to=to, status=status).encode())
    report = REPORT.format(to="Bob@example.com", status="5.1.1").encode()
    accept("", [address], report)  # whom Bob has written to could know this address
    postroom.drain()
    assert not bounces(bob.email)
    accept("", [bounce_address(bob)], report)
    postroom.drain()
    assert bounces(bob.email)
    say(team.channels.get(), ada, "@bob")
    postroom.drain()
    assert mailoutbox == []
    client.force_login(bob)
    assert b"Mails to bob@example.com come back" in client.get("/notifications/").content
    client.post("/notifications/", {"mail": "on"})
    assert not bounces(bob.email)


@pytest.mark.slow
def test_a_mail_server_hands_a_mail_to_the_command(address, tmp_path):
    """In its own process, with a queue on disk."""
    environment = {"CHAT_DIR": str(tmp_path), "PATH": "/usr/bin:/bin"}
    (tmp_path / "secret_key").write_text(chat.SECRET_KEY)

    def deliver(to: str) -> subprocess.CompletedProcess[bytes]:
        command = [sys.executable, "manage.py", "receive_mail", to, "--sender", "bob@example.com"]
        return subprocess.run(
            command, cwd=chat.BASE_DIR, env=environment, input=mail(), capture_output=True, timeout=60
        )

    done = deliver(address)
    assert (done.returncode, done.stdout, done.stderr) == (0, b"", b"")
    assert (tmp_path / "queues.db").exists()
    done = deliver("nobody@reply.localhost")
    assert (done.returncode, done.stdout) == (69, b"5.1.1 There is no such address here\n")
