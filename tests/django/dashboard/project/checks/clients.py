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
    client.force_login(User.objects.create_superuser("grace"))
    return client


@pytest.fixture
def staff() -> Client:
    """May look, and nothing else."""
    client = Client()
    client.force_login(User.objects.create_user("ada", is_staff=True))
    return client


def get_html(client: Client, path: str) -> str:
    answer = client.get(path)
    assert answer.status_code == 200, answer.content.decode()
    return answer.content.decode()
