"""A lost permission revokes a user's tokens for live events, and an anonymous visitor keeps the public audiences."""

from types import SimpleNamespace

import pytest
from django.contrib.auth.models import AnonymousUser, Group, Permission, User
from django.db import transaction

from postroom.django.live import token_response
from postroom.live.grant import LEASE
from postroom.live.token import check

SECRET = "a secret of at least 32 characters"


def audiences(request):
    return ["book", f"user:{request.user.pk}"]


@pytest.fixture
def site(transactional_db, settings, postroom):
    """Ada has a group and a permission, and another permission through the group. Bob has others."""
    settings.POSTROOM = {**settings.POSTROOM, "LIVE_AUDIENCES": f"{__name__}.audiences", "LIVE_SECRET": SECRET}
    own, shared, other = Permission.objects.all()[:3]
    ada = User.objects.create(username="ada", is_staff=True, is_superuser=True)
    group = ada.groups.create(name="editors")
    ada.user_permissions.add(own)
    group.permissions.add(shared)
    User.objects.create(username="bob").groups.create(name="readers").permissions.add(other)
    assert postroom.revoked() == []
    return SimpleNamespace(ada=ada, group=group, own=own, shared=shared)


def save(user, **fields):
    vars(user).update(fields)
    user.save()


LOSSES = {
    "is_staff": lambda site: save(site.ada, is_staff=False),
    "is_superuser": lambda site: save(site.ada, is_superuser=False),
    "groups.remove": lambda site: site.ada.groups.remove(site.group),
    "groups.clear": lambda site: site.ada.groups.clear(),
    "groups.set": lambda site: site.ada.groups.set([]),
    "members.remove": lambda site: site.group.user_set.remove(site.ada),
    "members.clear": lambda site: site.group.user_set.clear(),
    "permissions.remove": lambda site: site.ada.user_permissions.remove(site.own),
    "holders.clear": lambda site: site.own.user_set.clear(),
    "group's permissions.remove": lambda site: site.group.permissions.remove(site.shared),
    "group's permissions.clear": lambda site: site.group.permissions.clear(),
    "permission's groups.remove": lambda site: site.shared.group_set.remove(site.group),
    "deleted group": lambda site: Group.objects.filter(name="editors").delete(),
    "deleted permission": lambda site: site.own.delete(),
    "deleted permission of the group": lambda site: site.shared.delete(),
}


@pytest.mark.medium
@pytest.mark.parametrize("loss", LOSSES)
def test_a_lost_permission_revokes_the_tokens_of_its_holders(loss, site, postroom):
    LOSSES[loss](site)
    assert postroom.revoked() == [str(site.ada.pk)]


@pytest.mark.medium
def test_nothing_is_revoked_if_nothing_is_lost(site, postroom):
    save(site.ada, first_name="Ada")
    site.ada.groups.set([site.group])
    Group.objects.create(name="empty").delete()
    with transaction.atomic():
        site.ada.groups.clear()
        transaction.set_rollback(True)
    assert postroom.revoked() == []


@pytest.mark.medium
def test_an_anonymous_visitor_gets_only_the_public_audiences_and_only_for_the_lease(site, rf):
    request = rf.get("/")
    request.user = AnonymousUser()
    cookie = token_response(request).cookies["postroom_live"]
    claims = check(SECRET, cookie.value)
    assert claims.audiences == ("book",)
    assert cookie["max-age"] == round(claims.expires - claims.issued) == LEASE
