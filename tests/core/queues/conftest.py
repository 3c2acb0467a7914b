"""Gives each test its own registry."""

from collections.abc import Iterator

import pytest

from postroom.core.runtime import runtime


@pytest.fixture(autouse=True)
def own_registry() -> Iterator[None]:
    snapshot = runtime.swap(runtime.current().copy())
    yield
    runtime.swap(snapshot)
