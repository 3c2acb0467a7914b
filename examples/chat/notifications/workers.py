"""Tells people who are away what they have missed: first with one push, later in one mail."""

from datetime import timedelta

from django.conf import settings
from django.db.models import F, Q

from accounts.models import User
from notifications.digest import send_digest
from notifications.queues import Missed, Posted, mail_unread, push_unread
from postroom import Drop, Retry, assign_queue, queue_json_publish
from postroom.processors.presence.status import online
from postroom.processors.push.notifications import Notification, push
from teams.conversation import mentioned
from teams.models import LastRead, Message

TAKES_PART = timedelta(hours=1)
"""So long after their own message, people want to know what others write in the channel."""

CONTEXT, LONGEST = 3, 50
"""A mail shows so many messages above the first one that is for its reader, and so many from there on."""


# Each handler runs in a transaction (`once`): if it is killed, either all has happened, or it runs again.
@assign_queue(push_unread, once=True)
def push_what_is_unread(event: Posted) -> None:
    message = Message.objects.select_related("author", "channel__team").filter(pk=event.message).first()
    if message is None:
        raise Drop("the message was deleted")
    for user in concerned(message):
        if user.is_active and begins_absence(message, user):
            push(user, notification(message))
            missed = Missed(user.pk, message.channel_id, message.pk)
            queue_json_publish(mail_unread, missed, delay=settings.MAIL_AFTER)


@assign_queue(mail_unread, once=True)
def mail_what_is_still_unread(event: Missed) -> None:
    """All that was said since the user has read the channel, or got the last mail about it. The mail waits while
    the user has the chat open, because its pages show what is unread."""
    unread = LastRead.objects.filter(user=event.user, channel=event.channel, message__lt=event.message)
    last = unread.select_related("user", "channel__team").first()
    if last is None:
        raise Drop("the user has read it")
    if online([event.user]):
        raise Retry("the user has the chat open", after=settings.MAIL_AFTER)
    new = last.channel.messages.filter(pk__gt=max(last.message, last.mailed)).exclude(author=last.user)
    context = new.filter(pk__lt=event.message).order_by("-pk")[:CONTEXT]
    messages = list(new.filter(pk__gte=event.message)[:LONGEST])
    if messages and last.user.is_active and last.channel.team.members.contains(last.user):
        more = new.filter(pk__gt=messages[-1].pk).count()
        send_digest(last.user, context[::-1], messages, more)
    # Also if there was nothing to send: then the next message begins a new absence.
    LastRead.objects.filter(pk=last.pk).update(mailed=messages[-1].pk if messages else event.message)


def concerned(message: Message) -> set[User]:
    """Whom the message mentions, and who has written in the channel shortly before."""
    others = message.channel.team.members.exclude(pk=message.author_id)
    recent = {"message__channel": message.channel, "message__sent__range": (message.sent - TAKES_PART, message.sent)}
    return {*mentioned(message), *others.filter(**recent)}


def begins_absence(message: Message, user: User) -> bool:
    """Whether this is the first message for the user since the last one that they have read or got by mail."""
    LastRead.objects.get_or_create(user=user, channel=message.channel, defaults={"message": 0})
    last = LastRead.objects.filter(user=user, channel=message.channel, message__lt=message.pk, mailed__lt=message.pk)
    no_push_yet = Q(pushed__lte=F("message")) | Q(pushed__lte=F("mailed"))
    return last.filter(no_push_yet).update(pushed=message.pk) == 1


def notification(message: Message) -> Notification:
    link = f"{message.channel.get_absolute_url()}#m{message.pk}"
    title = f"{message.author.name} in {message.channel}"
    return Notification(title, message.rendered.text, url=link, tag=f"channel:{message.channel_id}")
