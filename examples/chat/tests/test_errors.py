"""Errors of pages, workers and browsers are on the page /errors/."""

import json

import pytest

from postroom.processors.errors.collect import publish_errors


@pytest.fixture
def errors(make_user, client, postroom):
    """The page, as staff sees it now."""
    client.force_login(make_user("dana@example.com", is_staff=True))

    def show() -> str:
        publish_errors()
        postroom.drain(raises=False)
        return client.get("/errors/").content.decode()

    return show


@pytest.mark.medium
def test_a_page_and_a_worker_fail(as_ada, errors):
    as_ada.raise_request_exception = False
    assert as_ada.get("/mistake/").status_code == 500
    errors()
    page = errors()
    assert "this page does not exist yet" in page
    assert "13 is one too many" in page


@pytest.mark.medium
def test_a_browser_reports(client, errors):
    error = {"exception": {"values": [{"type": "ReferenceError", "value": "oops is not defined"}]}}
    envelope = "\n".join(["{}", '{"type": "event"}', json.dumps(error)])
    assert client.post("/errors/api/1/envelope/?sentry_key=chat", envelope, "text/plain").status_code == 200
    assert "oops is not defined" in errors()
