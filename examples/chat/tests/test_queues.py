"""The queues are at /queues/, for staff."""

import pytest


@pytest.mark.medium
def test_staff_may_look_and_repair(make_user, client):
    client.force_login(make_user("ada@example.com"))
    assert client.get("/queues/").status_code == 403
    client.force_login(make_user("dana@example.com", is_staff=True))
    assert "message_sender" in client.get("/queues/").content.decode()
    assert "Pause" in client.get("/queues/queue/message_sender/").content.decode()
