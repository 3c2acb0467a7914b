"""Invites many people with one transaction and one job."""

from dataclasses import dataclass
from datetime import timedelta
from email.utils import make_msgid

from django.db import transaction
from django.utils import timezone

from accounts.models import User
from teams.jobs import send_invitations
from teams.models import Invitation, Team

AN_HOUR = 5000  # mails that one member may request per hour


@dataclass(frozen=True)
class Result:
    queued: int
    members: int  # already in the team
    invited: int  # invited before, so they need no second mail


class TooMany(Exception):
    """The member has requested too many mails within an hour."""


def invite(team: Team, member: User, addresses: list[str]) -> Result:
    """Invites the addresses in the name of ``member``. An address can be invited again if its mail was refused.
    Raises TooMany."""
    now = timezone.now()
    with transaction.atomic():
        asked = Invitation.objects.filter(invited_by=member, queued__gt=now - timedelta(hours=1)).count()
        if asked + len(addresses) > AN_HOUR:
            raise TooMany
        members = set(team.members.values_list("email", flat=True))
        known = {invitation.email: invitation for invitation in team.invitations.filter(email__in=addresses)}
        wanted = [
            known.get(email) or Invitation(team=team, email=email)
            for email in addresses
            if email not in members and (email not in known or known[email].refused)
        ]
        for invitation in wanted:
            invitation.invited_by, invitation.queued, invitation.refused = member, now, ""
            invitation.message_id = make_msgid(domain="localhost")
        Invitation.objects.bulk_create([invitation for invitation in wanted if invitation.pk is None])
        Invitation.objects.bulk_update(
            [invitation for invitation in wanted if invitation.email in known],
            ["invited_by", "queued", "refused", "message_id"],
        )
        if wanted:
            # Part of the transaction: the job runs only if it commits, even if the broker is unavailable now.
            send_invitations.enqueue([invitation.pk for invitation in wanted])
    in_team = sum(email in members for email in addresses)
    return Result(len(wanted), in_team, len(addresses) - len(wanted) - in_team)
