"""The site and its logged-in users."""

import re
from collections.abc import Iterator
from typing import Any

import pytest
from django.contrib.auth.models import User
from django.test import Client

from postroom.core.runtime.runtime import current, swap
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


@pytest.fixture
def own_jobs(postroom: Any) -> Iterator[None]:
    """Lets a test declare jobs that the project's other tests do not see."""
    current().registry.import_handlers()
    previous = swap(current().copy())
    yield
    swap(previous)


def get_html(client: Client, path: str) -> str:
    response = client.get(path)
    assert response.status_code == 200, response.content.decode()
    return response.content.decode()


def confirm(client: Client, preview_path: str) -> str:
    """Opens the preview of an action, confirms it, and returns the page that follows."""
    form = dict(re.findall(r'<input type="hidden" name="(\w+)" value="([^"]*)"', get_html(client, preview_path)))
    return client.post(preview_path, form, follow=True).content.decode()
