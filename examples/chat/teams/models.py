"""Teams, their members, channels, messages and invitations."""

from functools import cached_property

from django.conf import settings
from django.db import models
from django.urls import reverse

from accounts.models import User
from postroom.processors.markdown import Rendered, render


class Team(models.Model):
    name = models.CharField(max_length=40)
    slug = models.SlugField(max_length=50, unique=True)
    members = models.ManyToManyField(User, through="Membership", related_name="teams")

    def __str__(self) -> str:
        return self.name

    def mentions(self, names: set[str]) -> dict[str, str]:
        """Those that are a member's first name. Members have no pages, so there are no links."""
        first_names = {name.partition(" ")[0].casefold() for name in self.members.values_list("name", flat=True)}
        return {name: "" for name in names if name.casefold() in first_names}

    def channel_links(self, names: set[str]) -> dict[str, str]:
        """With the host, because mails contain them too."""
        found = self.channels.filter(name__in=names)
        return {channel.name: settings.CHAT_URL + channel.get_absolute_url() for channel in found}


class Membership(models.Model):
    team = models.ForeignKey(Team, models.CASCADE)
    user = models.ForeignKey(User, models.CASCADE)
    joined = models.DateTimeField(auto_now_add=True)

    class Meta:
        constraints = (models.UniqueConstraint(fields=("team", "user"), name="once_in_a_team"),)


class Channel(models.Model):
    team = models.ForeignKey(Team, models.CASCADE, related_name="channels")
    name = models.SlugField(max_length=40)
    topic = models.CharField(max_length=120, blank=True)

    class Meta:
        ordering = ("name",)
        constraints = (models.UniqueConstraint(fields=("team", "name"), name="one_channel_of_a_name"),)

    def __str__(self) -> str:
        return f"#{self.name}"

    def get_absolute_url(self) -> str:
        return reverse("channel", args=[self.team.slug, self.name])


class Message(models.Model):
    channel = models.ForeignKey(Channel, models.CASCADE, related_name="messages")
    author = models.ForeignKey(User, models.CASCADE)
    text = models.CharField(max_length=4000)
    sent = models.DateTimeField()

    class Meta:
        ordering = ("id",)

    @cached_property
    def rendered(self) -> Rendered:
        team = self.channel.team
        return render(self.text, people=team.mentions, channels=team.channel_links)


class LastRead(models.Model):
    """The latest message that a user has seen in a channel, and the latest that a push or a mail was about."""

    user = models.ForeignKey(User, models.CASCADE)
    channel = models.ForeignKey(Channel, models.CASCADE)
    message = models.BigIntegerField()
    pushed = models.BigIntegerField(default=0)
    mailed = models.BigIntegerField(default=0)

    class Meta:
        constraints = (models.UniqueConstraint(fields=("user", "channel"), name="one_last_read"),)


class Invitation(models.Model):
    team = models.ForeignKey(Team, models.CASCADE, related_name="invitations")
    email = models.EmailField()  # always lower case
    invited_by = models.ForeignKey(User, models.CASCADE)
    queued = models.DateTimeField(null=True)  # when its mail was last requested
    in_a_row = models.PositiveSmallIntegerField(default=1)  # mails that were requested without a break of an hour
    message_id = models.CharField(max_length=100, blank=True, db_index=True)  # of that mail
    sent = models.DateTimeField(null=True)
    refused = models.CharField(max_length=300, blank=True)  # the mail server's answer
    reminded = models.DateTimeField(null=True)
    accepted = models.DateTimeField(null=True)

    class Meta:
        constraints = (models.UniqueConstraint(fields=("team", "email"), name="one_invitation_an_address"),)
        indexes = (models.Index(fields=("invited_by", "queued")),)

    @property
    def flow_id(self) -> str:
        """The id of the flow that waits for its acceptance."""
        return f"invitation-{self.pk}"

    @property
    def state(self) -> str:
        if self.accepted:
            return "joined"
        if self.refused:
            return "refused"
        if self.reminded:
            return "reminded"
        return "sent" if self.sent else "waiting"
