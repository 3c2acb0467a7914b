import pytest

from postroom.core.runtime import runtime
from tests.extensions.flows.effects import broken, effects


@pytest.fixture(autouse=True)
def own_runtime():
    """Lets each test declare its own queues."""
    previous = runtime.swap(runtime.current().copy())
    yield
    runtime.swap(previous)


@pytest.fixture(autouse=True)
def reset_effects():
    effects.clear()
    broken.clear()
