"""A form that is sent twice has its effect once."""

import copy
import re

import pytest
from django.contrib.auth import get_user
from django.test import Client
from django.utils import timezone

from accounts import once
from accounts import tokens as confirmations
from accounts.models import Submission, User
from teams import tokens
from teams.models import Channel, Invitation, Message, Team
from tests.conftest import PASSWORD

pytestmark = pytest.mark.medium

GENERAL = "/t/babbage/c/general/"


def filled_in(client: Client, page: str, **fields: str) -> dict[str, str]:
    token = re.search(r'name="csrfmiddlewaretoken" value="(\w+)"', client.get(page).text)[1]
    return fields | {"csrfmiddlewaretoken": token}


def send_twice(client: Client, page: str, **fields: str) -> None:
    """As a browser does it: it never receives the first answer, nor the cookies of that."""
    form = filled_in(client, page, **fields)
    cookies = copy.deepcopy(client.cookies)
    first = client.post(page, form)
    client.cookies = cookies
    second = client.post(page, form)
    assert (second.status_code, second.get("Location")) == (first.status_code, first.get("Location"))
    assert second.text == first.text


@pytest.mark.parametrize(
    ("page", "fields", "model"),
    [
        ("/teams/new/", {"name": "Engines"}, Team),
        ("/t/babbage/channels/new/", {"name": "lunch"}, Channel),
        (GENERAL, {"text": "hello"}, Message),
    ],
)
def test_one_thing_is_made(as_ada, page, fields, model):
    before = model.objects.count()
    send_twice(as_ada, page, **fields)
    assert model.objects.count() == before + 1


def test_one_invitation_is_mailed(as_ada, postroom, mailoutbox):
    send_twice(as_ada, "/t/babbage/invite/", addresses="bob@example.com")
    postroom.drain(timeouts=False)
    assert len(mailoutbox) == 1


def test_a_sign_up_gets_one_mail_and_its_confirmation_signs_in(client, mailoutbox):
    send_twice(client, "/sign-up/", name="Bob", email="bob@example.com", password=PASSWORD)
    assert len(mailoutbox) == 1
    bob = User.objects.get()
    send_twice(client, f"/confirm/{confirmations.make(bob)}/", password=PASSWORD)
    assert get_user(client) == bob


def test_a_guest_joins_and_nobody_else_is_signed_in_by_the_used_link(client, team, ada):
    link = f"/join/{tokens.make(Invitation.objects.create(team=team, email='bob@example.com', invited_by=ada))}/"
    stranger = Client()
    guess = filled_in(stranger, link, name="Bob", password="another long one")
    send_twice(client, link, name="Bob", password=PASSWORD)
    assert get_user(client) == team.members.get(email="bob@example.com")
    assert stranger.post(link, guess).status_code == 410
    assert not get_user(stranger).is_authenticated


def test_the_same_words_in_a_new_form_count_again(as_ada):
    for _ in range(2):
        as_ada.post(GENERAL, filled_in(as_ada, GENERAL, text="yes"))
    assert Message.objects.count() == 2


def test_old_submissions_are_deleted(as_ada):
    send_twice(as_ada, GENERAL, text="one")
    Submission.objects.update(received=timezone.now() - once.REMEMBERED)
    send_twice(as_ada, GENERAL, text="two")
    assert Submission.objects.count() == 1
