"""Messages of a channel: posting them, finding mentions, and grouping them for a page."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import date, datetime, timedelta

from django.conf import settings
from django.db import transaction
from django.db.models import Count, OuterRef, QuerySet, Subquery
from django.db.models.functions import Coalesce
from django.utils import timezone

from accounts.models import User
from notifications.queues import Posted, push_unread
from postroom import queue_json_publish
from postroom.processors.push.notifications import withdraw
from teams import live
from teams.models import Channel, LastRead, Message, Team

IN_ONE_GO = timedelta(minutes=5)


def say(channel: Channel, author: User, text: str, event_id: str = "") -> Message:
    """Posts a message. People who do not read it in time are notified. ``event_id``: that of the event that the
    author's browser has published."""
    with transaction.atomic(savepoint=False):
        message = channel.messages.create(author=author, text=text, sent=timezone.now())
        # Part of the transaction, so that nobody is notified of a message that does not exist.
        queue_json_publish(push_unread, Posted(message.pk), delay=settings.PUSH_AFTER)
        live.message_sent(message, event_id)  # sent after the commit too
    return message


@transaction.atomic  # so that the page also works while the broker is unavailable
def mark_read(channel: Channel, user: User, message: int) -> None:
    """The user has seen everything in the channel up to this message."""
    before, new = LastRead.objects.get_or_create(user=user, channel=channel, defaults={"message": message})
    if new or LastRead.objects.filter(user=user, channel=channel, message__lt=message).update(message=message):
        live.read(channel, user)  # browsers close the notification
        if before.message < before.pushed <= message:
            withdraw(user, f"channel:{channel.pk}")  # phones remove it


def with_unread(team: Team, user: User) -> QuerySet[Channel]:
    """The team's channels, each with the number of messages that the user has not seen yet. The messages up to the
    id ``newest`` are either seen or counted."""
    seen = LastRead.objects.filter(channel=OuterRef("pk"), user=user).values("message")
    others = Message.objects.filter(channel=OuterRef("pk"), pk__gt=OuterRef("seen")).exclude(author=user)
    count = others.order_by().values("channel").annotate(number=Count("pk")).values("number")
    newest = others.order_by("-pk").values("pk")[:1]
    return team.channels.annotate(
        seen=Coalesce(Subquery(seen), 0),
        unread=Coalesce(Subquery(count), 0),
        newest=Coalesce(Subquery(newest), "seen"),
    )


def mentioned(message: Message) -> list[User]:
    """Members of the team whose first name is in the message, as in ``@ada``. Not its author."""
    names = {name.casefold() for name in message.rendered.mentions}
    if not names:
        return []
    others = message.channel.team.members.exclude(pk=message.author_id).order_by("pk")
    return [user for user in others if user.name.partition(" ")[0].casefold() in names]


@dataclass
class Group:
    """Messages of one author within a few minutes."""

    author: User
    begun: datetime
    day: date | None  # only for the first group of a day
    messages: list[Message] = field(default_factory=list)


def grouped(messages: Iterable[Message]) -> list[Group]:
    """Groups messages by day and author. They must be sorted by time."""
    groups: list[Group] = []
    last: Message | None = None
    for message in messages:
        new_day = last is None or last.sent.date() != message.sent.date()
        if new_day or last is None or last.author_id != message.author_id or message.sent - last.sent > IN_ONE_GO:
            groups.append(Group(message.author, message.sent, message.sent.date() if new_day else None))
        groups[-1].messages.append(message)
        last = message
    return groups
