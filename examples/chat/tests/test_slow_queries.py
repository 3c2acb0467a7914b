"""The database queries that make a page slow are at /slow-queries/."""

import pytest

from postroom.processors.slow_queries.collect import publish_queries


@pytest.mark.medium
def test_the_slow_page_and_why(make_user, client, postroom):
    client.force_login(make_user("dana@example.com", is_staff=True))
    assert client.get("/slow/").status_code == 200
    publish_queries()
    postroom.drain()
    assert "mistakes/views.py" in client.get("/slow-queries/").content.decode()
