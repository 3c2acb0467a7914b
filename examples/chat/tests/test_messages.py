"""Messages that browsers publish, which a worker posts."""

import pytest
from asgiref.sync import async_to_sync

from postroom import queue_json_publish
from postroom.live.from_browsers import apublish_cancellation
from postroom.live.token import check
from teams.models import Channel, Message, Team
from teams.queues import Written, message_sender


@pytest.fixture
def write(postroom):
    """What the live server does when a browser publishes."""

    def write(user, channel, text, event_id="a"):
        queue_json_publish(
            message_sender,
            Written(channel.pk, text),
            event_id=f"{user.pk}:{event_id}",
            headers={"live-user": str(user.pk)},
        )
        postroom.drain()
        return postroom.outcomes()

    return write


@pytest.mark.medium
def test_the_page_opens_the_queue(as_ada, ada, settings):
    as_ada.get("/t/babbage/c/general/")
    assert check(settings.SECRET_KEY, as_ada.cookies["postroom_live"].value).queues == ("message_sender",)


def test_a_message_is_posted_once_and_its_author_is_told_each_time(ada, team, write, postroom):
    general = team.channels.get()
    for _ in range(2):
        told = write(ada, general, " **hello** ")
    assert [(each.id, each.state, each.reason) for each in told] == [(f"{ada.pk}:a", "done", "")] * 2
    message = Message.objects.get()
    assert (message.author, message.channel, message.text) == (ada, general, "**hello**")
    (event,) = [event.payload for event in postroom.live_events() if event.payload["type"] == "message"]
    assert (event["event"], event["html"]) == (f"{ada.pk}:a", "<p><strong>hello</strong></p>\n")


@pytest.mark.medium
def test_a_message_that_its_author_deleted_is_not_posted_by_a_requeue(ada, team, write, postroom, monkeypatch):
    def fail(*_, **__):
        raise ValueError("a mistake in the worker")

    general = team.channels.get()
    with monkeypatch.context() as patch:
        patch.setattr("teams.workers.say", fail)
        with pytest.raises(ValueError, match="a mistake"):
            write(ada, general, "I should not have written this")
    async_to_sync(apublish_cancellation)(message_sender, Written(general.pk, ""), f"{ada.pk}:a")  # the live server
    postroom.drain()
    write(ada, general, "I should not have written this")
    assert Message.objects.count() == 0
    write(ada, general, "something else", "b")
    assert Message.objects.count() == 1


@pytest.mark.medium
def test_what_may_not_be_written_is_told_with_the_reason(ada, team, make_user, write):
    general = team.channels.get()
    elsewhere = Channel.objects.create(team=Team.objects.create(name="Others", slug="others"), name="general")
    assert write(ada, elsewhere, "hello")[-1].reason == "You are not in this team any more."
    assert write(make_user("eve@example.com"), general, "hello")[-1].state == "failed"
    assert write(make_user("banned@example.com", team, banned=True), general, "hello")[-1].state == "failed"
    assert write(ada, general, "x" * 4001)[-1].reason == "A message may have 4,000 characters."
    assert write(ada, general, " ")[-1].reason == "A message needs some text."
    assert Message.objects.count() == 0


@pytest.mark.medium
def test_two_users_may_choose_the_same_id(ada, team, make_user, write):
    grace = make_user("grace@example.com", team)
    write(ada, team.channels.get(), "from Ada")
    write(grace, team.channels.get(), "from Grace")
    assert [message.text for message in Message.objects.all()] == ["from Ada", "from Grace"]


def test_without_a_script_the_form_posts(as_ada, team):
    assert as_ada.post("/t/babbage/c/general/", {"text": "hello"}).status_code == 302
    assert Message.objects.get().text == "hello"
