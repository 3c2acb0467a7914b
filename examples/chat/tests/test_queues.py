"""The queues are at /queues/, for staff."""

import pytest

from accounts.models import sees_arguments


@pytest.mark.medium
def test_staff_may_look_and_repair(make_user, client):
    client.force_login(make_user("ada@example.com"))
    assert client.get("/queues/").status_code == 403
    client.force_login(make_user("dana@example.com", is_staff=True))
    assert "message_sender" in client.get("/queues/").content.decode()
    assert "Pause" in client.get("/queues/queue/message_sender/").content.decode()
    assert client.get("/queues/enqueue/send_invitations/").status_code == 200
    assert "delete_expired_sessions" in client.get("/queues/schedules/").text


@pytest.mark.parametrize("debug", [True, False])
def test_staff_see_mails_only_in_development(make_user, ada, settings, debug):
    settings.DEBUG = debug
    dana = make_user("dana@example.com", is_staff=True)
    assert sees_arguments(dana, "email") == debug
    assert sees_arguments(dana, "send_invitations")
    assert not sees_arguments(ada, "send_invitations")
