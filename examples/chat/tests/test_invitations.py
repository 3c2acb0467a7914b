"""Inviting by the hundred, and joining."""

import re
from datetime import timedelta

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from accounts.models import User
from teams import addresses, invitations, tokens
from teams.jobs import follow_up, send_invitations
from teams.models import Invitation

INVITE = "/t/babbage/invite/"


def test_addresses_as_people_paste_them():
    text = (
        'Bob@Example.com, "Lovelace" <ada@example.com>;\r\n\teve@example.com  bob@example.com\n'
        "not an address\n@x y@\nGrace Hopper\tgrace@example.com\n\n"
    )
    found = addresses.read(text)
    assert found.good == ["bob@example.com", "ada@example.com", "eve@example.com", "grace@example.com"]
    assert found.bad == ["not an address", "@x", "y@"]
    assert found.repeated == 1


@pytest.mark.parametrize(
    "text",
    [
        'Al <a@example.org> Bo <b@example.org>\n"Lovelace, Ann" <ann@example.org>',
        'a@example.org Bo <b@example.org> "Lovelace; Ann" ann@example.org',
        '<a@example.org><b@example.org>, "Ann, ann@work.example" <ann@example.org> (new)',
        'Al 5" <a@example.org>, b@example.org <b@example.org>, "Ann" <ann@example.org>',
    ],
)
def test_every_address_is_found_beside_names(text):
    assert addresses.read(text) == addresses.Addresses(["a@example.org", "b@example.org", "ann@example.org"], [], 0)


@pytest.mark.medium
def test_bad_ones_stay_to_be_mended(as_ada, team, mailoutbox, postroom):
    answer = as_ada.post(INVITE, {"addresses": "bob@example.com\nada@example.com\nnobody<b>\nbob@example.com"})
    content = answer.content.decode()
    assert "1 invitation on the way" in content
    assert "1 is in the team already" in content
    assert "1 not valid: correct it" in content
    assert "nobody&lt;b&gt;</textarea>" in content
    postroom.drain(timeouts=False)
    assert [mail.to for mail in mailoutbox] == [["bob@example.com"]]


@pytest.mark.medium
def test_five_hundred_cost_a_handful_of_queries(as_ada, team, mailoutbox, postroom):
    guests = "\n".join(f"guest{number}@example.com" for number in range(500))
    with CaptureQueriesContext(
        connection,
    ) as queries:
        answer = as_ada.post(INVITE, {"addresses": guests})
    assert b"500 invitations on the way" in answer.content
    assert len(queries) < 25
    [arguments] = postroom.published(send_invitations)
    send_invitations(**arguments)  # drain() would also run the 500 flows
    assert len(mailoutbox) == 500
    assert len(postroom.published(follow_up)) == 500
    assert b"500 were invited before" in as_ada.post(INVITE, {"addresses": guests}).content


@pytest.mark.medium
def test_limits(as_ada, team, ada):
    many = "\n".join(f"guest{number}@example.com" for number in range(2001))
    assert b"2,000 are the most" in as_ada.post(INVITE, {"addresses": many}).content
    assert b'class="mistake"' in as_ada.post(INVITE, {"addresses": "x" * 200_001}).content
    now = timezone.now()
    Invitation.objects.bulk_create(
        Invitation(team=team, email=f"g{number}@example.com", invited_by=ada, queued=now) for number in range(5000)
    )
    assert b"5,000 an hour" in as_ada.post(INVITE, {"addresses": "bob@example.com"}).content
    Invitation.objects.update(queued=now - timedelta(hours=2))
    assert b"1 invitation on the way" in as_ada.post(INVITE, {"addresses": "bob@example.com"}).content


@pytest.mark.parametrize(
    "fields",
    [{"sent": timezone.now()}, {"reminded": timezone.now()}, {"refused": "550 no"}, {"accepted": timezone.now()}],
    ids=["sent", "reminded", "refused", "left the team"],
)
def test_who_is_invited_again_gets_a_new_mail(team, ada, mailoutbox, postroom, fields):
    invitations.invite(team, ada, ["bob@example.com"])
    postroom.drain(timeouts=False)
    Invitation.objects.update(**fields)
    result = invitations.invite(team, ada, ["bob@example.com"])
    assert result == invitations.Result(queued=1, members=0, again=1, too_often=0)
    assert Invitation.objects.get().state == "waiting"
    postroom.drain(timeouts=False)
    assert len({mail.message()["Message-ID"] for mail in mailoutbox}) == 2
    assert tokens.invitation_of(re.search(r"/join/(\S+)/", mailoutbox[1].body)[1]) == Invitation.objects.get()


def test_nobody_is_flooded_with_invitations(team, ada, monkeypatch):
    results = [invitations.invite(team, ada, ["bob@example.com"]) for _ in range(4)]
    assert [(result.queued, result.too_often) for result in results] == [(1, 0), (1, 0), (1, 0), (0, 1)]
    monkeypatch.setattr(invitations, "AN_HOUR", 3)
    with pytest.raises(invitations.TooMany):
        invitations.invite(team, ada, ["eve@example.com"])
    Invitation.objects.update(queued=timezone.now() - timedelta(hours=2))
    assert invitations.invite(team, ada, ["bob@example.com"]).queued == 1


def test_mail_and_join(client, team, ada, mailoutbox, postroom):
    invitations.invite(team, ada, ["bob@example.com"])
    postroom.drain(timeouts=False)
    [mail] = mailoutbox
    assert mail.subject == "Ada invites you to Babbage & Co"
    link = re.search(r"http://[^/]+(/join/\S+)", mail.body)[1]
    assert b"Join Babbage &amp; Co" in client.get(link).content
    assert b"too short" in client.post(link, {"name": "Bob", "password": "short"}).content
    answer = client.post(link, {"name": "Bob", "password": "difference engine"}, follow=True)
    assert answer.redirect_chain[-1][0] == "/t/babbage/c/general/"
    bob = User.objects.get(email="bob@example.com")
    assert bob.is_active
    assert bob in team.members.all()
    assert Invitation.objects.get().state == "joined"
    assert client.get(link).status_code == 410


def test_only_a_guest_who_got_the_mail_and_has_not_joined_is_reminded_once(client, team, ada, mailoutbox, postroom):
    invitations.invite(team, ada, ["bob@example.com", "bounce@example.com", "eve@example.com"])
    postroom.drain(timeouts=False)
    bob, bounce, eve = Invitation.objects.order_by("email")
    Invitation.objects.exclude(pk=bounce.pk).update(sent=timezone.now())
    Invitation.objects.filter(pk=bounce.pk).update(refused="550 no such mailbox")

    client.post(f"/join/{tokens.make(bob)}/", {"name": "Bob", "password": "difference engine"})
    postroom.drain(timeouts=False)
    assert follow_up.status(bob.flow_id).phase == "succeeded"
    assert follow_up.status(eve.flow_id).phase != "succeeded"

    mailoutbox.clear()
    postroom.drain()
    [reminder] = mailoutbox
    assert reminder.to == ["eve@example.com"]
    assert reminder.subject == "Reminder: Ada invites you to Babbage & Co"
    assert tokens.invitation_of(re.search(r"/join/(\S+)/", reminder.body)[1]) == eve
    assert [guest.state for guest in Invitation.objects.order_by("email")] == ["joined", "refused", "reminded"]
    assert follow_up.status(eve.flow_id).phase == "succeeded"


def test_join_with_an_account(client, team, ada, make_user):
    invitation = Invitation.objects.create(team=team, email="bob@example.com", invited_by=ada)
    link = f"/join/{tokens.make(invitation)}/"
    bob = make_user("bob@example.com")
    assert b"Sign in to join" in client.get(link).content
    client.post(link, {"name": "Eve", "password": "difference engine"})
    assert User.objects.get(pk=bob.pk).name == "Bob", "a link must not change an account"
    client.force_login(ada)
    assert b"Sign out to accept it" in client.post(link).content
    client.force_login(bob)
    assert client.post(link).url == "/t/babbage/"
    assert bob in team.members.all()


def test_old_links(client, team, ada, monkeypatch):
    token = tokens.make(Invitation.objects.create(team=team, email="bob@example.com", invited_by=ada))
    monkeypatch.setattr(tokens, "MAX_AGE", -1)
    assert client.get(f"/join/{token}/").status_code == 410


@pytest.mark.medium
def test_the_state_of_invitations(as_ada, team, ada):
    for number, fields in enumerate(
        (
            {},
            {"sent": timezone.now()},
            {"sent": timezone.now(), "refused": "550 <no>"},
            {"sent": timezone.now(), "accepted": timezone.now()},
        )
    ):
        Invitation.objects.create(team=team, email=f"{number}@example.com", invited_by=ada, **fields)
    page = as_ada.get("/t/babbage/people/")
    assert page.context["counts"] == {"joined": 1, "refused": 1, "sent": 1, "waiting": 1, "total": 4}
    assert b"550 &lt;no&gt;" in page.content
    assert b"0<wbr>@example<wbr>.com" in page.content  # no line ends within a word
