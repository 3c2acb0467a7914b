"""Mails invitations with a job, and follows each one up with a flow."""

from django.conf import settings
from django.core.mail import EmailMessage, get_connection
from django.template.loader import render_to_string
from django.urls import reverse
from django.utils import timezone

from postroom import Run, flow, job
from teams import live, tokens
from teams.models import Invitation


@job(once=True)  # It runs in a transaction, so a crash neither loses nor repeats a mail or a flow.
def send_invitations(invitation_ids: list[int]) -> None:
    """Writes the mails. Many that are sent together go to the queue ``email_bulk``, where they delay no sign-up."""
    unanswered = Invitation.objects.filter(pk__in=invitation_ids, accepted=None)
    mails = []
    for invitation in unanswered.select_related("team", "invited_by").order_by("pk"):
        mail = _mail(invitation)
        mail.extra_headers["Message-ID"] = invitation.message_id  # teams/workers.py finds the invitation by it
        mails.append(mail)
        follow_up.with_options(job_id=invitation.flow_id).enqueue(invitation.pk)
    get_connection().send_messages(mails)


@flow
def follow_up(run: Run, invitation_id: int) -> None:
    """Waits until the invitation is accepted, and reminds once if that takes too long. The wait occupies no process,
    and survives a restart."""
    try:
        run.wait_for("accepted", timeout=settings.REMIND_AFTER)
    except TimeoutError:
        run.step(send_reminder, invitation_id)


@job(once=True, rate="1/s")  # Hundreds can be due at once, and sign-ups must not wait behind them.
def send_reminder(invitation_id: int) -> None:
    """Sends nothing if the invitation's mail has not gone out, or if it was accepted in the meantime."""
    unanswered = Invitation.objects.filter(sent__isnull=False, accepted=None, reminded=None)
    invitation = unanswered.select_related("team", "invited_by").filter(pk=invitation_id).first()
    if invitation is None:
        return
    mail = _mail(invitation)
    mail.subject = f"Reminder: {mail.subject}"
    mail.send()
    invitation.reminded = timezone.now()
    invitation.save(update_fields=["reminded"])
    live.people_changed(invitation.team)


def _mail(invitation: Invitation) -> EmailMessage:
    link = settings.CHAT_URL + reverse("join", args=[tokens.make(invitation)])
    return EmailMessage(
        f"{invitation.invited_by.name} invites you to {invitation.team.name}",
        render_to_string("mail/invite.txt", {"invitation": invitation, "link": link}),
        to=[invitation.email],
    )
