"""A fixture that gives a test settings of its own."""

import pytest


@pytest.fixture(autouse=True)
def own_settings(monkeypatch: pytest.MonkeyPatch, own_registry: None) -> None:
    monkeypatch.delenv("POSTROOM_BROKER", raising=False)
