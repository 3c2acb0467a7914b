"""The site and its logged-in users."""

from typing import Any

import pytest
from django.contrib.auth.models import User
from django.test import Client

from testbed.waiting import TIMEOUT


@pytest.fixture(autouse=True)
def dashboard_site(postroom: Any, settings: Any, db: None, monkeypatch: pytest.MonkeyPatch) -> None:
    settings.EMAIL_BACKEND = "postroom.processors.email.EmailBackend"
    # These pages show what they have found after a fraction of a second, which on a busy machine may be nothing.
    for limit in ("search.TIMEOUT", "waiting.TIMEOUT", "event.TIMEOUT", "dead_letter_cache.PAGE_TIMEOUT"):
        monkeypatch.setattr(f"postroom.django.dashboard.{limit}", TIMEOUT)


@pytest.fixture
def root(client: Client) -> Client:
    """Returns a client that is logged in as a superuser."""
    client.force_login(User.objects.create_superuser("grace"))
    return client


@pytest.fixture
def staff() -> Client:
    """Returns a client whose user may view the dashboard but change nothing."""
    client = Client()
    client.force_login(User.objects.create_user("ada", is_staff=True))
    return client


def get_html(client: Client, path: str) -> str:
    response = client.get(path)
    assert response.status_code == 200, response.content.decode()
    return response.content.decode()
