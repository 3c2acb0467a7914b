"""Live events of the chat: who may receive and publish what, and what is sent when something happens."""

from collections import defaultdict
from collections.abc import Iterable

from django.http import HttpRequest
from django.utils.timezone import localtime

from accounts.models import User
from postroom import Queue, send_event
from teams.models import Channel, Membership, Message, Team
from teams.queues import Written, message_sender


def audiences(request: HttpRequest, scope: dict[str, str]) -> list[str]:
    """Every page hears of the messages in the user's teams, and of what the user reads in another tab. Only a
    channel's own page hears who is typing there. The scope comes from the browser, so the channel is checked."""
    if not request.user.is_authenticated:
        return []
    teams = list(request.user.teams.values_list("pk", flat=True))
    names = [f"user:{request.user.pk}", *(f"team:{team}" for team in teams)]
    channel = scope.get("channel", "")
    if channel.isdecimal() and Channel.objects.filter(pk=channel, team__in=teams).exists():
        names.append(f"channel:{int(channel)}")
    return names


def queues(request: HttpRequest) -> list[Queue[Written]]:
    """Everybody may write. The handler checks in which channels."""
    return [message_sender]


def who_sees(users: Iterable[str]) -> dict[str, list[str]]:
    """Who is online is seen by the members of the same teams."""
    seen: dict[str, list[str]] = defaultdict(list)
    for team, user in Membership.objects.filter(user__in=users).values_list("team", "user"):
        seen[f"team:{team}"].append(str(user))
    return seen


def message_sent(message: Message, event_id: str) -> None:
    """``event_id``: where its author's page finds the message that it shows as not sent yet."""
    author = message.author
    event = {
        "type": "message",
        "channel": message.channel_id,
        "id": message.pk,
        "author": {"id": author.pk, "name": author.name, "initials": author.initials, "hue": author.hue},
        "sent": message.sent,
        "time": localtime(message.sent).strftime("%H:%M"),
        "html": message.rendered.html,
        "event": event_id,
    }
    send_event(event, to=f"team:{message.channel.team_id}")


def channel_made(channel: Channel) -> None:
    send_event({"type": "channel", "id": channel.pk}, to=f"team:{channel.team_id}")


def people_changed(team: Team) -> None:
    """Somebody joined, or an invitation was sent, refused or repeated."""
    send_event({"type": "people"}, to=f"team:{team.pk}", key="people")


def read(channel: Channel, user: User) -> None:
    """The user's other tabs stop showing its messages as unread."""
    send_event({"type": "read", "channel": channel.pk}, to=f"user:{user.pk}", key=f"read:{channel.pk}")


def typing(channel: Channel, user: User) -> None:
    event = {"type": "typing", "channel": channel.pk, "user": user.pk, "name": user.name}
    send_event(event, to=f"channel:{channel.pk}", key=f"typing:{channel.pk}:{user.pk}")
