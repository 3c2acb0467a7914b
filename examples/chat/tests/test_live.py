"""What a page needs to be live, and who hears of what."""

import json
import re
import time

import pytest
from django.db.models import F
from django.test import Client

from postroom import queue_json_publish
from postroom.live.token import check
from postroom.processors.presence import workers
from postroom.processors.presence.models import Connected
from postroom.processors.presence.queues import Changes, presence
from postroom.processors.presence.status import hide, online, show
from teams.models import Membership, Team

PAGE = "/t/babbage/c/general/"


def claims(client, settings):
    return check(settings.SECRET_KEY, client.cookies["postroom_live"].value)


def test_a_page_starts_where_its_data_end(as_ada, ada, team, settings):
    content = as_ada.get(PAGE).content.decode()
    page = json.loads(re.search(r'id="postroom-live"[^>]*>(.*?)<', content)[1])
    assert re.fullmatch(r"\d+-[0-9a-f]{8}", page["since"])
    assert claims(as_ada, settings).audiences[:2] == (f"user:{ada.pk}", f"team:{team.pk}")
    cookie = as_ada.cookies["postroom_live"]
    assert (cookie["httponly"], cookie["samesite"], cookie["path"]) == (True, "Lax", "/live/")


@pytest.mark.medium
def test_an_open_page_renews_its_token_until_its_user_signs_out(as_ada, ada, settings):
    page = json.loads(re.search(r'id="postroom-live"[^>]*>(.*?)<', as_ada.get(PAGE).content.decode())[1])
    scope = {"scope": json.dumps(page["scope"])}  # The page's script sends this.
    assert as_ada.get(page["renew"], scope).json()["rights"] == page["rights"]  # nothing has changed
    assert claims(as_ada, settings).user == str(ada.pk)
    Membership.objects.create(team=Team.objects.create(name="Others", slug="others"), user=ada)
    assert as_ada.get(page["renew"], scope).json()["rights"] != page["rights"]
    as_ada.post("/sign-out/")
    assert as_ada.cookies["postroom_live"].value == ""
    assert as_ada.get("/postroom-live-token").status_code == 403


@pytest.mark.medium
def test_signing_out_concerns_all_pages_of_this_session_and_no_other(as_ada, ada, postroom, settings):
    other = Client()
    sessions = []
    for client in (as_ada, as_ada, other):
        client.force_login(ada)
        client.get(PAGE)
        sessions.append(claims(client, settings).session)
    assert sessions[0] == sessions[1] != sessions[2]
    as_ada.post("/sign-out/")
    assert postroom.revoked() == []
    del (session := other.session)["postroom_live"]  # it is older than live events
    session.save()
    other.post("/sign-out/")
    assert postroom.revoked() == [str(ada.pk)]


def test_a_page_cannot_ask_for_the_channel_of_another_team(as_ada, team, settings):
    foreign = Team.objects.create(name="Others", slug="others").channels.create(name="secret")
    for channel, allowed in ((team.channels.first(), True), (foreign, False)):
        grant = as_ada.get("/postroom-live-token", {"scope": json.dumps({"channel": str(channel.pk)})}).json()
        cookies = {name: cookie.value for name, cookie in as_ada.cookies.items()}
        audiences = check(settings.SECRET_KEY, grant["token"], cookies.get).audiences
        assert (f"channel:{channel.pk}" in audiences) == allowed


def test_who_is_not_signed_in_hears_nothing(team):
    client = Client()
    assert "postroom-live" not in client.get("/sign-in/").content.decode()
    assert "postroom_live" not in client.cookies


def test_a_message_is_one_event_to_the_team(as_ada, team, postroom):
    as_ada.post(PAGE, {"text": "<b>hello</b>"})
    (event,) = [event for event in postroom.live_events() if event.payload["type"] == "message"]
    assert event.to == [f"team:{team.pk}"]
    assert event.payload["html"] == "<p>&lt;b&gt;hello&lt;/b&gt;</p>\n"


def test_who_is_online_is_told_to_the_team_unless_hidden(ada, make_user, team, postroom):
    grace = make_user("grace@example.com", team)
    hide(grace)
    both = [str(ada.pk), str(grace.pk)]
    queue_json_publish(presence, Changes("one", came=both))
    postroom.drain()
    assert online([ada, grace]) == {str(ada.pk)}
    show(grace)
    queue_json_publish(presence, Changes("other", came=[str(ada.pk)]))
    queue_json_publish(presence, Changes("one", left=both))  # Ada is connected to another server still
    postroom.drain()
    assert online(both) == {str(ada.pk)}
    told = [(event.payload["online"], event.payload["offline"]) for event in postroom.live_events()]
    assert told == [([str(ada.pk)], []), ([str(grace.pk)], []), ([], [str(grace.pk)])]


def test_the_users_of_a_server_that_was_killed_are_offline(ada, make_user, team, postroom):
    grace = str(make_user("grace@example.com", team).pk)
    queue_json_publish(presence, Changes("killed", came=[str(ada.pk), grace]))
    postroom.drain()
    Connected.objects.update(seen=F("seen") - 301)
    assert online([ada, grace]) == set()
    queue_json_publish(presence, Changes("other", came=[grace]))
    postroom.drain()
    assert postroom.live_events()[-1].payload == {"type": "presence", "online": [], "offline": [str(ada.pk)]}
    assert online([ada, grace]) == {grace}


def test_who_does_not_reconnect_after_a_server_has_stopped_is_offline(ada, make_user, team, postroom, monkeypatch):
    monkeypatch.setattr(workers, "RECONNECTS_WITHIN", 0)
    grace = str(make_user("grace@example.com", team).pk)
    queue_json_publish(presence, Changes("old", came=[str(ada.pk), grace]))
    queue_json_publish(presence, Changes("new", came=[grace]))
    queue_json_publish(presence, Changes("old", stopped=True))
    postroom.drain()
    assert online([ada, grace]) == {grace}
    assert postroom.live_events()[-1].payload == {"type": "presence", "online": [], "offline": [str(ada.pk)]}


@pytest.mark.medium
def test_unread_messages_are_counted_until_they_are_seen(as_ada, ada, make_user, team):
    grace = Client()
    grace.force_login(make_user("grace@example.com", team))
    grace.post(PAGE, {"text": "one"})
    grace.post(PAGE, {"text": "two"})
    assert re.search(r"data-unread[^>]*>2<", as_ada.get("/t/babbage/people/").content.decode())
    as_ada.get(PAGE)
    assert re.search(r"data-unread[^>]*hidden>0<", as_ada.get("/t/babbage/people/").content.decode())


@pytest.mark.medium
def test_somebody_appears_offline(as_ada, ada, postroom):
    queue_json_publish(presence, Changes("one", came=[str(ada.pk)]))
    postroom.drain()
    assert "data-online" in as_ada.get("/t/babbage/people/").content.decode()
    as_ada.post("/t/babbage/people/online/", {"hide": ""})
    assert "data-online" not in as_ada.get("/t/babbage/people/").content.decode()
    as_ada.post("/t/babbage/people/online/", {"show": ""})
    assert "data-online" in as_ada.get("/t/babbage/people/").content.decode()


def test_rights_that_change_while_a_token_is_made_void_it(as_ada, settings, monkeypatch):
    """They were read before the change, so the token counts as older."""
    from teams import live

    read = []

    def slowly(request):
        read.append(time.time())
        return ["team:1"]

    monkeypatch.setattr(live, "audiences", slowly)
    as_ada.get("/postroom-live-token")
    assert claims(as_ada, settings).issued <= read[0]


@pytest.mark.medium
def test_thousands_who_leave_at_once_are_told_in_several_events(make_user, team, postroom):
    users = [str(make_user(f"{number}@example.com", team).pk) for number in range(600)]
    queue_json_publish(presence, Changes("one", came=users))
    postroom.drain()
    told = [len(event.payload["online"]) for event in postroom.live_events()]
    assert told == [500, 100]
