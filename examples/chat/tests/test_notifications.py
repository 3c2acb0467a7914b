"""People who do not read a message in time get one push, and later one mail for all they have missed."""

import re
from dataclasses import replace

import pytest
from django.db import transaction
from django.test import Client

from accounts.models import User
from notifications.queues import Missed, mail_unread, push_unread
from postroom import queue_json_publish
from postroom.processors.presence.queues import Changes, presence
from postroom.processors.push.devices import is_on
from postroom.testing import faults
from teams.conversation import mark_read, say
from teams.models import LastRead, Membership, Message

PAGE = "/t/babbage/c/general/"


@pytest.fixture
def general(team):
    return team.channels.get()


@pytest.fixture
def bob(make_user, team):
    return make_user("bob@example.com", team)


def pushed(postroom) -> dict[str, str]:
    """Who got a push, and its text. Nobody gets two."""
    found = {event.users[0]: event.notification.body for event in postroom.published("push")}
    assert len(found) == len(postroom.published("push"))
    return found


@pytest.mark.medium
def test_one_push_and_one_mail_for_a_whole_conversation(general, ada, bob, make_user, team, postroom, mailoutbox):
    grace = make_user("grace@example.com", team)
    first = say(general, ada, "@Bob, look: https://example.com/?a&b")
    say(general, grace, "Oh!\nBees <3")
    say(general, ada, "Honey.")
    postroom.drain()
    assert pushed(postroom) == {
        str(bob.pk): "@Bob, look: https://example.com/?a&b",
        str(ada.pk): "Oh!\nBees <3",
        str(grace.pk): "Honey.",
    }
    to_bob = next(mail for mail in mailoutbox if mail.to == ["bob@example.com"])
    assert to_bob.subject == "Ada and Grace wrote in #general"
    assert re.search(
        r"in #general of Babbage & Co:\n\nAda, \d+ \w+, \d\d:\d\d UTC\n> @Bob, look: https://example.com/\?a&b\n\n"
        r"Grace, .*\n> Oh!\n> Bees <3\n\nAda, .*\n> Honey\.\n\n",
        to_bob.body,
    )
    assert f"{PAGE}#m{first.pk}\n" in to_bob.body
    ((html, kind),) = to_bob.alternatives
    assert kind == "text/html"
    assert ">https://example.com/?a&amp;b</a>" in html
    assert "Oh!<br>\nBees &lt;3" in html
    assert sorted(mail.to[0] for mail in mailoutbox) == ["ada@example.com", "bob@example.com", "grace@example.com"]


@pytest.mark.medium
def test_who_has_just_written_hears_of_the_answers(general, ada, bob, make_user, team, postroom, mailoutbox):
    make_user("grace@example.com", team)
    say(general, bob, "Is anybody there?")
    say(general, ada, "Yes.")
    postroom.drain()
    assert [mail.to for mail in mailoutbox] == [["bob@example.com"]]


@pytest.mark.medium
def test_who_reads_it_in_time_gets_nothing(general, ada, bob, postroom, mailoutbox):
    browser = Client()
    browser.force_login(bob)
    say(general, ada, "@bob")
    browser.get(PAGE)
    say(general, ada, "@bob, again")
    browser.post(f"{PAGE}seen/{Message.objects.last().pk}/")
    postroom.drain()
    assert pushed(postroom) == {}
    assert mailoutbox == []


@pytest.mark.medium
def test_what_a_script_fetches_is_not_read(general, ada, bob, postroom, mailoutbox):
    browser = Client()
    browser.force_login(bob)
    say(general, ada, "@bob")
    browser.get(PAGE, headers={"Sec-Fetch-Mode": "cors"})
    postroom.drain()
    assert len(mailoutbox) == 1


def test_who_reads_it_after_the_push_gets_no_mail(general, ada, bob, postroom, mailoutbox):
    message = say(general, ada, "@bob")
    mark_read(general, bob, message.pk)
    queue_json_publish(mail_unread, Missed(bob.pk, general.pk, message.pk))
    assert postroom.drain().dropped == 1
    assert mailoutbox == []


@pytest.mark.medium
def test_who_has_the_chat_open_gets_the_mail_afterwards(general, ada, bob, postroom, mailoutbox):
    queue_json_publish(presence, Changes("one", came=[str(bob.pk)]))
    postroom.drain()
    message = say(general, ada, "@bob")
    LastRead.objects.create(user=bob, channel=general, message=0)
    queue_json_publish(mail_unread, Missed(bob.pk, general.pk, message.pk))
    queue_json_publish(presence, Changes("one", left=[str(bob.pk)]))
    assert postroom.drain().retried == 1
    assert len(mailoutbox) == 1


@pytest.mark.medium
def test_the_next_mail_goes_on_where_the_last_one_ended(general, ada, bob, postroom, mailoutbox):
    for texts in (["@bob, one."], ["Two.", "Three.", "Four.", "Five.", "@bob, six.", "Seven."]):
        for text in texts:
            say(general, ada, text)
        postroom.drain()
    assert re.findall(r"\w+\.", mailoutbox[0].body.partition("Answer")[0]) == ["one."]
    context = ["Three.", "Four.", "Five."]
    assert re.findall(r"\w+\.", mailoutbox[1].body.partition("Answer")[0]) == [*context, "six.", "Seven."]


@pytest.mark.medium
def test_a_mail_has_a_limit(general, ada, bob, postroom, mailoutbox, monkeypatch):
    monkeypatch.setattr("notifications.workers.LONGEST", 2)
    for text in ("@bob", "two", "three"):
        say(general, ada, text)
    postroom.drain()
    (mail,) = mailoutbox
    assert "> @bob\n>\n> two\n\nThere is 1 more in the chat.\n\nAnswer" in mail.body


@pytest.mark.medium
@pytest.mark.parametrize("gone", ["message", "user", "member", "account"])
def test_nobody_hears_of_what_is_gone(gone, general, ada, bob, team, postroom, mailoutbox):
    message, account = say(general, ada, "@bob"), User.objects.filter(pk=bob.pk)
    LastRead.objects.create(user=bob, channel=general, message=0, pushed=message.pk)  # the push was sent before
    mail = Missed(bob.pk, general.pk, message.pk)
    {
        "message": message.delete,
        "user": account.delete,
        "member": lambda: team.members.remove(bob),
        "account": lambda: account.update(banned=True),
    }[gone]()
    queue_json_publish(mail_unread, mail)
    postroom.drain()
    assert pushed(postroom) == {}
    assert mailoutbox == []
    if account.update(banned=False):
        Membership.objects.get_or_create(team=team, user=bob)
        say(general, ada, "@bob, again")
        postroom.drain()
        assert pushed(postroom) == {str(bob.pk): "@bob, again"}
        assert len(mailoutbox) == 1


@pytest.mark.slow
def test_a_worker_that_dies_sends_nothing_twice(general, ada, bob, postroom, settings):
    settings.EMAIL_BACKEND = "postroom.processors.email.EmailBackend"
    for number in range(20):
        say(general, ada, f"@bob {number}")
    with faults(twice=0.3, out_of_order=0.3, crash_after_effect=0.3):
        postroom.drain(raises=False)
    assert list(pushed(postroom)) == [str(bob.pk)]
    assert len(postroom.published("email")) == 1


def test_a_message_that_is_not_kept_notifies_nobody(general, ada, postroom):
    with transaction.atomic():
        say(general, ada, "@bob")
        transaction.set_rollback(True)
    assert postroom.published(push_unread) == []


@pytest.mark.medium
def test_the_push_leads_to_the_message_and_is_withdrawn_when_it_is_read(general, ada, bob, postroom):
    browser = Client()
    browser.force_login(bob)
    message = say(general, ada, "@bob")
    postroom.drain()
    browser.get(PAGE)
    say(general, ada, "@bob")
    browser.get(PAGE)  # in time, so there is nothing to withdraw
    push, withdrawal = postroom.published("push")
    assert push.notification.title == "Ada in #general"
    assert push.notification.url == f"{PAGE}#m{message.pk}"
    assert withdrawal == replace(push, notification=None)


def test_push_can_be_switched_off(bob):
    browser = Client()
    browser.force_login(bob)
    assert browser.get("/notifications/").content.count(b" checked") == 2
    browser.post("/notifications/", {"mail": "on"})
    assert not is_on(bob)
    browser.post("/notifications/", {"push": "on"})
    assert is_on(bob)


@pytest.mark.medium
def test_mails_can_be_switched_off(general, ada, bob, postroom, mailoutbox):
    browser = Client()
    browser.force_login(bob)
    browser.post("/notifications/")
    assert b" checked" not in browser.get("/notifications/").content
    say(general, ada, "@bob")
    postroom.drain()
    assert mailoutbox == []
    browser.post("/notifications/", {"mail": "on"})
    say(general, ada, "@bob")
    postroom.drain()
    (mail,) = mailoutbox
    link = re.search(r"http://[^/]+(/unsubscribe/\S+)", mail.body)[1]
    assert link.partition(":")[0] in mail.extra_headers["List-Unsubscribe"]  # signed at another moment
    Client().post(link)
    assert b" checked" not in browser.get("/notifications/").content
