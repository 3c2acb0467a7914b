"""The chat's own tests, run in it as its developers would run them."""

import subprocess
from pathlib import Path

import pytest

from testbed.waiting import TIMEOUT
from tests import forked
from tests.django_projects.projects import CHAT, environment

test_chat = CHAT
"""Each test in ``examples/chat/tests`` is collected below this name."""


def chat(*words: str, **more: str) -> subprocess.CompletedProcess[str]:
    """Runs Python in the chat's folder, away from the settings of whoever runs this."""
    return forked.run(words, CHAT.folder, environment(**more), timeout=4 * TIMEOUT)


@pytest.mark.slow
def test_its_migrations_are_complete(tmp_path: Path) -> None:
    result = chat("manage.py", "makemigrations", "--check", "--dry-run", CHAT_DIR=str(tmp_path / "new"))
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.medium
def test_check_finds_a_wrong_name_in_live_audiences(tmp_path: Path) -> None:
    """Otherwise the first page would fail."""
    result = chat("manage.py", "check", CHAT_DIR=str(tmp_path / "new"), POSTROOM_LIVE_AUDIENCES="teams.live.nobody")
    assert result.returncode == 1
    assert "LIVE_AUDIENCES is 'teams.live.nobody', which cannot be imported" in result.stderr
