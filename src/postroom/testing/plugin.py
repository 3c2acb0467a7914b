"""The pytest plugin: the fixture ``postroom``, eager tests, and the simulated faults of a failing test."""

from collections.abc import Generator, Iterator
from typing import TYPE_CHECKING, Any

import pytest

from postroom.base.system.windows import refuse_windows

from . import fault_mode

if TYPE_CHECKING:
    from .room import PostroomFixture


EAGER = "postroom_eager"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addini(EAGER, "run Postroom's jobs as soon as a test enqueues them", type="bool", default=False)


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", f"{EAGER}(enabled=True): run Postroom's jobs as soon as they are enqueued")


@pytest.fixture(autouse=True)
def _postroom_eager(request: pytest.FixtureRequest) -> None:
    """Gives an eager test the fixture ``postroom``, whether or not it asks for it."""
    marker = request.node.get_closest_marker(EAGER)
    is_eager = request.config.getini(EAGER)
    if marker is not None:
        is_eager = _is_enabled(*marker.args, **marker.kwargs)
    if is_eager:
        request.getfixturevalue("postroom").eager = True


def _is_enabled(enabled: bool = True) -> bool:
    return enabled


@pytest.fixture
def postroom(request: pytest.FixtureRequest) -> "Iterator[PostroomFixture]":
    """Replaces the broker by empty queues in memory. Has ``published(queue)`` and ``drain()``."""
    refuse_windows()
    from .room import open_room

    # The test's own transaction must begin first, to distinguish it from those of the tested code.
    is_marked = request.config.pluginmanager.hasplugin("django") and request.node.get_closest_marker("django_db")
    if is_marked or "db" in request.fixturenames:
        request.getfixturevalue("db")
    with open_room() as room:
        yield room


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(call: pytest.CallInfo[Any]) -> Generator[None, Any, None]:
    """Adds the simulated faults and their seed to the report of a test that fails after its ``with faults(…)`` has
    ended. Forgets those of the previous test during setup."""
    report = (yield).get_result()
    if call.when == "setup":
        fault_mode.forget_latest()
    elif report.failed and call.excinfo is not None:
        notes = getattr(call.excinfo.value, "__notes__", ())
        if fault_mode.latest and fault_mode.latest not in notes:
            report.sections.append(("Simulated faults", fault_mode.latest))
