"""A fixture that gives a test settings of its own."""

from collections.abc import Iterator

import pytest

from postroom.core.runtime import runtime


@pytest.fixture(autouse=True)
def own_settings(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.delenv("POSTROOM_BROKER", raising=False)
    previous = runtime.swap(runtime.current().copy())
    yield
    runtime.swap(previous)
