"""Environment variables that look like settings."""

import os
from pathlib import Path

import pytest

from postroom import Queue, configure, queue_json_publish
from postroom.errors import SettingsError


@pytest.fixture
def queue(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Queue[int]:
    for name in [name for name in os.environ if name.startswith("POSTROOM_") and "_TEST_" not in name]:
        monkeypatch.delenv(name)
    configure(base_dir=tmp_path)
    return Queue("numbers", int)


@pytest.mark.parametrize(
    ("variable", "value", "intended"),
    [
        ("POSTROOM_URL", "secret", "POSTROOM_BROKER"),
        ("POSTROOM_BORKER", "secret", "POSTROOM_BROKER"),
        ("POSTROOM_QUEUE_SERVER", "sqlite:///secret.db", "POSTROOM_BROKER"),
        ("POSTROOM_NAMESPACES", "secret", "POSTROOM_NAMESPACE"),
        ("POSTROOM_ENCRYPTION_KEY", "secret", "POSTROOM_ENCRYPTION_KEYS"),
        ("POSTROOM_SECRETS_FILE", "secret", "POSTROOM_SECRETS"),
        ("POSTROOM_ENV", "secret", "POSTROOM_ENVIRONMENT"),
    ],
)
def test_a_misspelled_variable_is_refused_instead_of_the_default(
    queue, monkeypatch, tmp_path, variable, value, intended
):
    monkeypatch.setenv(variable, value)
    with pytest.raises(SettingsError, match=f"{variable} has no effect: rename it to {intended},") as raised:
        queue_json_publish(queue, 1)
    assert "secret" not in str(raised.value)
    assert not (tmp_path / "postroom.db").exists()


@pytest.mark.parametrize(
    ("variable", "value"),
    [
        ("POSTROOM_BROKER_URL", " "),
        ("POSTROOM_VERSION", "1.0"),
        ("POSTROOM_USER", "postgres"),
        ("POSTROOM_LIVE_SERVICE_HOST", "localhost"),
        ("POSTROOM_PORT_8001_TCP", "tcp://localhost:8001"),
    ],
)
def test_other_variables_are_ignored(queue, monkeypatch, tmp_path, variable, value):
    monkeypatch.setenv(variable, value)
    queue_json_publish(queue, 1)
    assert (tmp_path / "postroom.db").exists()


def test_the_application_may_read_a_variable_of_its_own(queue, monkeypatch, tmp_path):
    monkeypatch.setenv("POSTROOM_BROKER_URL", "sqlite:///own.db")
    configure(broker=os.environ["POSTROOM_BROKER_URL"], base_dir=tmp_path)
    queue_json_publish(queue, 1)
    assert (tmp_path / "own.db").exists()
