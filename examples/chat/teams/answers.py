"""People answer mails about what they have missed, and what they write appears in the channel."""

from django.conf import settings
from django.core.mail import EmailMessage
from django.template.loader import render_to_string

from accounts.models import User
from postroom import Drop
from postroom.processors.inbound_mail.addresses import address_for
from postroom.processors.inbound_mail.mail import ReceivedMail
from teams.conversation import mark_read, say
from teams.forms import NewMessage
from teams.models import Channel, LastRead


def receive(channel: Channel, mail: ReceivedMail) -> None:
    """Posts the answer as its author, who must still be in the team. Strangers get no reply, because their address
    may be forged."""
    if mail.user is None or not channel.team.members.filter(pk=mail.user.pk).exists():
        raise Drop("the mail does not come from the member who got the address")
    form = NewMessage({"text": mail.text})
    if form.is_valid():
        say(channel, mail.user, form.cleaned_data["text"])
    else:
        _mail_refusal(channel, mail.user, form.problem)  # Raising Drop would roll this mail back.
    for last in LastRead.objects.filter(user=mail.user, channel=channel):
        mark_read(channel, mail.user, last.mailed)  # who answers a mail has read it


def _mail_refusal(channel: Channel, user: User, reason: str) -> None:
    link = settings.CHAT_URL + channel.get_absolute_url()
    EmailMessage(
        f"Your answer was not posted in {channel}",
        render_to_string("mail/not_posted.txt", {"user": user, "channel": channel, "reason": reason, "link": link}),
        to=[user.email],
        reply_to=[address_for(channel, user)],
        headers={"Auto-Submitted": "auto-replied"},  # so that no out-of-office program answers it
    ).send()
