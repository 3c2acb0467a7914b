"""Teams, channels, messages and invitations."""

from typing import Any

from django.contrib import messages
from django.contrib.auth import login
from django.contrib.auth.decorators import login_required
from django.db import IntegrityError, transaction
from django.db.models import Count, Q
from django.http import HttpRequest, HttpResponse
from django.shortcuts import get_object_or_404, redirect, render
from django.utils import timezone
from django.utils.text import slugify
from django.views.decorators.http import require_GET, require_POST

from accounts.forms import NewPassword
from accounts.models import User
from accounts.once import once
from postroom import notify_flow
from postroom.live import revoke
from postroom.processors.activity.record import record_view
from postroom.processors.presence.status import hidden, hide, online, show
from teams import forms, invitations, live, tokens
from teams.conversation import grouped, mark_read, say, with_unread
from teams.jobs import follow_up
from teams.models import Channel, Invitation, Membership, Team

MESSAGES_A_PAGE = 60
INVITATIONS_SHOWN = 100


@require_GET
def home(request: HttpRequest) -> HttpResponse:
    if not request.user.is_authenticated:
        return render(request, "teams/welcome.html")
    first = request.user.teams.order_by("membership__joined").first()
    return redirect("new-team") if first is None else redirect("team", first.slug)


@login_required
@once
def new_team(request: HttpRequest) -> HttpResponse:
    form = forms.NewTeam(request.POST or None)
    if request.method == "POST" and form.is_valid():
        name = form.cleaned_data["name"]
        with transaction.atomic():
            team = Team.objects.create(name=name, slug=_free_slug(name))
            Membership.objects.create(team=team, user=request.user)
            channel = Channel.objects.create(team=team, name="general", topic="Whatever concerns everybody")
        return redirect(channel)
    return render(request, "teams/new_team.html", {"form": form})


def _free_slug(name: str) -> str:
    slug = wanted = slugify(name)[:40] or "team"
    number = 1
    while Team.objects.filter(slug=slug).exists():
        number += 1
        slug = f"{wanted}-{number}"
    return slug


@require_GET
@login_required
def team(request: HttpRequest, team: str) -> HttpResponse:
    found = _team(request, team)
    channels = found.channels.all()
    return redirect(channels.filter(name="general").first() or channels[0])


@login_required
@once
def new_channel(request: HttpRequest, team: str) -> HttpResponse:
    found = _team(request, team)
    form = forms.NewChannel(request.POST or None)
    if request.method == "POST" and form.is_valid():
        try:
            with transaction.atomic():
                made = Channel.objects.create(team=found, **form.cleaned_data)
                live.channel_made(made)
                return redirect(made)
        except IntegrityError:
            form.add_error("name", "There is a channel of this name.")
    return render(request, "teams/new_channel.html", _around(request, found) | {"form": form})


@login_required
@once
def channel(request: HttpRequest, team: str, channel: str) -> HttpResponse:
    found = _team(request, team)
    here = get_object_or_404(found.channels, name=channel)
    if request.method == "POST":
        form = forms.NewMessage(request.POST)
        if form.is_valid():
            say(here, request.user, form.cleaned_data["text"])
        else:
            messages.error(request, form.problem)
        return redirect(here)
    before = request.GET.get("before", "")
    some = here.messages.select_related("author").order_by("-id")
    if before.isascii() and before.isdigit() and len(before) < 19:
        some = some.filter(id__lt=int(before))
    page = list(some[: MESSAGES_A_PAGE + 1])
    shown = page[:MESSAGES_A_PAGE][::-1]
    # A page that a script fetches may be one that nobody is looking at. Scripts report what is seen themselves.
    if shown and not before and request.headers.get("Sec-Fetch-Mode", "navigate") == "navigate":
        mark_read(here, request.user, shown[-1].pk)
    context = {
        "channel": here,
        "groups": grouped(shown),
        "older": shown[0].pk if len(page) > MESSAGES_A_PAGE else None,
        "is_latest": not before,
    }
    return render(request, "teams/channel.html", _around(request, found) | context)


@require_POST
@login_required
def seen(request: HttpRequest, team: str, channel: str, message: int) -> HttpResponse:
    """An open page shows a new message, and somebody is there to read it."""
    here = get_object_or_404(_team(request, team).channels, name=channel)
    mark_read(here, request.user, get_object_or_404(here.messages, pk=message).pk)
    record_view("reading messages", request.user, client="open page")  # the middleware sees only pages that load
    return HttpResponse(status=204)


@require_POST
@login_required
def typing(request: HttpRequest, team: str, channel: str) -> HttpResponse:
    live.typing(get_object_or_404(_team(request, team).channels, name=channel), request.user)
    return HttpResponse(status=204)


@require_GET
@login_required
def people(request: HttpRequest, team: str) -> HttpResponse:
    found = _team(request, team)
    counts = found.invitations.aggregate(
        joined=Count("pk", Q(accepted__isnull=False)),
        sent=Count("pk", Q(sent__isnull=False, refused="", accepted=None)),
        refused=Count("pk", ~Q(refused="") & Q(accepted=None)),
        total=Count("pk"),
    )
    members = found.members.order_by("name")
    counts["waiting"] = counts["total"] - counts["joined"] - counts["refused"] - counts["sent"]
    context = {
        "members": members,
        "hidden": bool(hidden([request.user.pk])),
        "online": {int(user) for user in online(member.pk for member in members)},
        "invitations": found.invitations.order_by("-pk")[:INVITATIONS_SHOWN],
        "counts": counts,
        "done": counts["total"] - counts["waiting"],
    }
    return render(request, "teams/people.html", _around(request, found, "people") | context)


@require_POST
@login_required
def appear(request: HttpRequest, team: str) -> HttpResponse:
    """Whether others see that the user is online."""
    (hide if "hide" in request.POST else show)(request.user.pk)
    return redirect("people", _team(request, team).slug)


@login_required
@once
def invite(request: HttpRequest, team: str) -> HttpResponse:
    found = _team(request, team)
    form = forms.Invite(request.POST or None)
    result = read = None
    if request.method == "POST" and form.is_valid():
        read = form.cleaned_data["addresses"]
        try:
            result = invitations.invite(found, request.user, read.good)
        except invitations.TooMany:
            form.add_error("addresses", f"You may invite {invitations.AN_HOUR:,} an hour. Try again later.")
        else:
            # Keep the wrong addresses in the field, so that the user can correct them.
            form = forms.Invite(initial={"addresses": "\n".join(read.bad)})
    return render(
        request,
        "teams/invite.html",
        _around(request, found, "invite") | {"form": form, "result": result, "read": read},
    )


@once
def join(request: HttpRequest, token: str) -> HttpResponse:
    """Accepts an invitation. Whoever has the link has the mailbox, so the address needs no other confirmation."""
    invitation = tokens.invitation_of(token)
    if invitation is None:
        return render(request, "accounts/bad_link.html", {"kind": "invitation"}, status=410)
    context: dict[str, Any] = {"invitation": invitation}
    if request.user.is_authenticated:
        context["is_for_you"] = request.user.email == invitation.email
        if request.method == "POST" and context["is_for_you"]:
            return _joined(request, invitation, request.user)
        return render(request, "teams/join.html", context)
    user = User.objects.filter(email=invitation.email).first()
    if user is not None and user.confirmed:
        return render(request, "teams/join.html", context | {"has_account": True})
    form = NewPassword(request.POST or None, email=invitation.email)
    if request.method == "POST" and form.is_valid():
        user = user or User(email=invitation.email)
        user.name, user.confirmed = form.cleaned_data["name"], True
        user.set_password(form.cleaned_data["password"])
        user.save()
        login(request, user)
        return _joined(request, invitation, user)
    return render(request, "teams/join.html", context | {"form": form})


def _joined(request: HttpRequest, invitation: Invitation, user: User) -> HttpResponse:
    with transaction.atomic():
        Membership.objects.get_or_create(team=invitation.team, user=user)
        Invitation.objects.filter(pk=invitation.pk).update(accepted=timezone.now())
        notify_flow(follow_up, invitation.flow_id, "accepted")
        live.people_changed(invitation.team)
        revoke(user.pk)  # the user's other pages get a token with the new team
    messages.success(request, f"Welcome to {invitation.team.name}!")
    return redirect("team", invitation.team.slug)


def _team(request: HttpRequest, slug: str) -> Team:
    """The team, if the user is in it: to everybody else it does not exist."""
    return get_object_or_404(Team, slug=slug, members=request.user)


def _around(request: HttpRequest, team: Team, here: str = "") -> dict[str, Any]:
    """What the frame of every page of a team shows."""
    other_teams = request.user.teams.exclude(pk=team.pk).order_by("name")
    return {"team": team, "other_teams": other_teams, "channels": with_unread(team, request.user), "here": here}
