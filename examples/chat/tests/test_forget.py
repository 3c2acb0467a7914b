"""What is left of somebody who deletes their account."""

import pytest
from django.apps import apps
from django.utils import timezone

from accounts.models import User
from postroom import queue_json_publish
from postroom.processors import forget
from postroom.processors.activity.record import publish_views, record_view
from postroom.processors.email.models import StoredMail
from postroom.processors.email.notifications import unsubscribe
from postroom.processors.errors.collect import collect, publish_errors
from postroom.processors.inbound_mail.models import Bounced
from postroom.processors.presence.queues import Changes, presence
from postroom.processors.presence.status import hide
from postroom.processors.push.devices import register_fcm, switch_off
from postroom.processors.push.notifications import withdraw


@pytest.fixture
def eve(make_user, team) -> User:
    return make_user("eve@example.com", team, pk=987654321)


def tables_with(user: User) -> set[str]:
    """All tables of processors that have the user's id or address."""
    names = {str(user.pk), user.email}
    return {
        model._meta.db_table
        for model in apps.get_models()
        if model.__module__.startswith("postroom.processors.")
        and any(names & {str(value) for value in row} for row in model.objects.values_list())
    }


@pytest.mark.medium
def test_the_processors_forget_a_user(eve, postroom):
    publish_views()
    record_view("/", eve)
    publish_views()
    queue_json_publish(presence, Changes("server", came=[str(eve.pk)]))
    collect({"message": "it fails", "user": {"id": eve.pk}})
    publish_errors()
    register_fcm(eve, "installation-id")
    withdraw(eve, "a message")
    postroom.drain(raises=False)  # there is no Firebase
    hide(eve)
    switch_off(eve)
    unsubscribe(eve.email, "mentions")
    StoredMail.objects.create(content=b"large", recipient=eve.email)
    Bounced.objects.create(address=eve.email, at=timezone.now())
    assert tables_with(eve) == {
        "activity_active_user",
        "activity_person",
        "email_stored",
        "email_unsubscribed",
        "error_sample",
        "inbound_mail_bounced",
        "presence_connected",
        "presence_hidden",
        "push_device",
        "push_switched_off",
        "push_withdrawn",
        "user_activity",
        "user_activity_interval",
    }
    withdraw(eve, "another message")
    forget(eve)
    postroom.drain()
    assert tables_with(eve) == {"activity_person"}, "only the id, so that views on their way are not counted"
