"""Invites many people with one transaction and one job."""

from collections import Counter
from dataclasses import dataclass
from datetime import timedelta
from email.utils import make_msgid

from django.db import transaction
from django.db.models import Sum
from django.utils import timezone

from accounts.models import User
from teams import live
from teams.jobs import send_invitations
from teams.models import Invitation, Team

AN_HOUR = 5000  # mails that one member may request per hour
IN_A_ROW = 3  # mails that one address may get from a team, before there must be a break of an hour

RENEWED = ("invited_by", "queued", "in_a_row", "message_id", "sent", "refused", "reminded", "accepted")
"""The fields that start afresh when an address is invited again."""


@dataclass(frozen=True)
class Result:
    queued: int
    members: int  # already in the team
    again: int  # those of the queued ones who were invited before
    too_often: int  # they get no mail now


class TooMany(Exception):
    """The member has requested too many mails within an hour."""


def invite(team: Team, member: User, addresses: list[str]) -> Result:
    """Invites the addresses in the name of ``member``. Who was invited before gets a new mail, because the first may
    be lost, or its link too old. Raises TooMany."""
    now = timezone.now()
    recent = Invitation.objects.filter(queued__gt=now - timedelta(hours=1))
    with transaction.atomic():
        asked = recent.filter(invited_by=member).aggregate(mails=Sum("in_a_row", default=0))["mails"]
        if asked + len(addresses) > AN_HOUR:
            raise TooMany
        members = set(team.members.values_list("email", flat=True))
        guests = [email for email in addresses if email not in members]
        mails_to = Counter(dict(recent.filter(team=team, email__in=guests).values_list("email", "in_a_row")))
        wanted = [
            Invitation(
                team=team,
                email=email,
                invited_by=member,
                queued=now,
                in_a_row=mails_to[email] + 1,
                message_id=make_msgid(domain="localhost"),
            )
            for email in guests
            if mails_to[email] < IN_A_ROW
        ]
        again = team.invitations.filter(email__in=[invitation.email for invitation in wanted]).count()
        Invitation.objects.bulk_create(
            wanted, update_conflicts=True, unique_fields=("team", "email"), update_fields=RENEWED
        )
        if wanted:
            # Part of the transaction: the job runs only if it commits, even if the broker is unavailable now.
            send_invitations.enqueue([invitation.pk for invitation in wanted])
            live.people_changed(team)
    return Result(len(wanted), len(addresses) - len(guests), again, len(guests) - len(wanted))
