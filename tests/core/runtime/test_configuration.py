"""Environment variables that look like settings."""

import pytest

from postroom.core.runtime import parent
from postroom.core.runtime.configuration import Configuration


@pytest.mark.parametrize(
    ("variable", "hint"),
    [
        ("POSTROOM_URL", "POSTROOM_URL has no effect: write POSTROOM_BROKER"),
        ("POSTROOM_NAMESPACES", "did you mean 'NAMESPACE'"),
        ("POSTROOM_NAMESPACE", None),
        ("POSTROOM_LIVE_SERVICE_HOST", None),
        ("POSTROOM_PORT_8001_TCP", None),
    ],
)
def test_an_unknown_variable_gets_one_warning(monkeypatch, caplog, variable, hint):
    monkeypatch.setenv(variable, "sqlite:///secret.db")
    monkeypatch.setattr(parent, "inherited", lambda: None)
    configuration = Configuration()
    configuration.warn_of_unknown_variables()
    configuration.warn_of_unknown_variables()
    assert [hint in message for message in caplog.messages] == ([True] if hint else [])
    assert "secret" not in caplog.text
