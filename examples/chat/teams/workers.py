"""Posts messages, and notes which invitations were mailed."""

from typing import Any

from django.dispatch import receiver
from django.utils import timezone

from accounts.models import User
from postroom import BatchWorker, Drop, Event, assign_queue, current_events
from postroom.processors.activity.record import record_view
from postroom.processors.email import mail_refused, mail_sent
from teams import live
from teams.conversation import say
from teams.forms import NewMessage
from teams.models import Channel, Invitation
from teams.queues import Written, message_sender


@assign_queue(message_sender, once=True, batch_seconds=0)
class MessageSender(BatchWorker[Written]):
    """Posts what people wrote in the browser. What arrives meanwhile is the next batch, because one transaction for
    many messages is much faster. If one may not be posted, the others are."""

    def consume_batch(self, events: list[Written]) -> None:
        # The live server has added the number of the user, so nobody can write for others.
        authors = User.objects.in_bulk({event.headers["live-user"] for event in current_events()})
        for event, written in zip(current_events(), events, strict=True):
            post(event, written, authors.get(int(event.headers["live-user"])))


def post(event: Event, written: Written, author: User | None) -> None:
    """Raises Drop if that is not allowed. Its reason is shown to the author."""
    channel = Channel.objects.select_related("team").filter(pk=written.channel, team__members=author).first()
    if channel is None or author is None or not author.is_active:
        raise Drop("You are not in this team any more.")
    form = NewMessage({"text": written.text})
    if not form.is_valid():
        raise Drop(form.problem)
    say(channel, author, form.cleaned_data["text"], event.id)
    record_view("writing messages", author, client="open page")  # the middleware sees only pages that load


# These two run in the worker that sends the mails.


@receiver(mail_sent)
def note_sent(message_id: str, **_: Any) -> None:
    _update(message_id, sent=timezone.now(), refused="")


@receiver(mail_refused)
def note_refused(message_id: str, reason: str, **_: Any) -> None:
    _update(message_id, refused=reason[:300])


def _update(message_id: str, **state: Any) -> None:
    for invitation in Invitation.objects.select_related("team").filter(message_id=message_id):
        Invitation.objects.filter(pk=invitation.pk).update(**state)
        live.people_changed(invitation.team)
