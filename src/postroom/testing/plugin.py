"""The pytest plugin: the fixture ``postroom``, eager tests, queues for wider fixtures, and simulated faults."""

from collections.abc import Generator, Iterator
from contextlib import AbstractContextManager, ExitStack, nullcontext
from typing import TYPE_CHECKING, Any

import pytest

from postroom.base.system.windows import IS_WINDOWS, refuse_windows
from postroom.core.runtime.runtime import current

from . import fault_mode

if TYPE_CHECKING:
    from .room import PostroomFixture


EAGER = "postroom_eager"
TEST_IS_ISOLATED = pytest.StashKey[bool]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addini(EAGER, "run Postroom's jobs as soon as a test enqueues them", type="bool", default=False)


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", f"{EAGER}(enabled=True): run Postroom's jobs as soon as they are enqueued")
    current().configuration.tell_children()  # A suite may run the application only in subprocesses.


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    """Isolates what runs before and after the fixture ``postroom``, such as a finalizer that a factory has added."""
    is_isolated = _has_room(item)
    item.config.stash[TEST_IS_ISOLATED] = is_isolated
    with _setup_room(eager=_is_eager(item)) if is_isolated and _is_isolated(item.session) else nullcontext():
        yield


@pytest.hookimpl(hookwrapper=True)
def pytest_fixture_setup(fixturedef: Any, request: pytest.FixtureRequest) -> Iterator[None]:
    """Gives a wider fixture queues in memory for its setup and its teardown, if its whole scope asks for them. A
    test that has opted out gets no queues in memory for the fixtures that it sets up."""
    test_is_isolated = request.config.stash.get(TEST_IS_ISOLATED, False)
    if request.scope == "function" or not test_is_isolated or not _is_isolated(request.node):
        yield
        return
    # A migration's job cannot run, because later migrations may create its tables.
    migrates = fixturedef.argname == "django_db_setup" and fixturedef.func.__module__.startswith("pytest_django")
    is_eager = _is_eager(request.node) and not migrates
    # Finalizers run in reverse order, so these two surround the fixture's own.
    teardown = ExitStack()
    request.addfinalizer(teardown.close)
    with _setup_room(eager=is_eager):
        yield
    request.addfinalizer(lambda: teardown.enter_context(_setup_room(eager=is_eager)))


def _setup_room(*, eager: bool) -> AbstractContextManager[None]:
    if IS_WINDOWS:  # The fixture ``postroom`` reports that.
        return nullcontext()
    from .setup_room import open_setup_room

    return open_setup_room(eager=eager)


@pytest.fixture(autouse=True)
def _postroom_eager(request: pytest.FixtureRequest) -> None:
    """Gives an eager test the fixture ``postroom``, whether or not it asks for it."""
    if _is_eager(request.node):
        request.getfixturevalue("postroom").eager = True


def _has_room(item: pytest.Item) -> bool:
    """Returns whether a test gets our fixture ``postroom``. A project may override it to use a real broker."""
    fixtures = getattr(item, "_fixtureinfo", None)
    if fixtures is None:  # The items of other plugins may have no fixtures.
        return False
    definitions = fixtures.name2fixturedefs.get("postroom")
    if not definitions:
        return _is_eager(item)
    return all("postroom" in override.argnames for override in definitions[1:])


def _is_isolated(node: pytest.Item | pytest.Collector) -> bool:
    """Returns whether the suite's settings or markers give the tests of this node the fixture ``postroom``."""
    if _is_eager(node) or "postroom" in node.config.getini("usefixtures"):
        return True
    return any("postroom" in marker.args for marker in node.iter_markers("usefixtures"))


def _is_eager(node: pytest.Item | pytest.Collector) -> bool:
    marker = node.get_closest_marker(EAGER)
    if marker is None:
        return bool(node.config.getini(EAGER))
    return _is_enabled(*marker.args, **marker.kwargs)


def _is_enabled(enabled: bool = True) -> bool:
    return enabled


@pytest.fixture
def postroom(request: pytest.FixtureRequest) -> Iterator[PostroomFixture]:
    """Replaces the broker by empty queues in memory. Has ``published``, ``drain`` and ``advance``."""
    refuse_windows()
    from .room import open_room

    # The test's own transaction must begin first, to distinguish it from those of the tested code.
    is_marked = request.config.pluginmanager.hasplugin("django") and request.node.get_closest_marker("django_db")
    if is_marked or "db" in request.fixturenames:
        request.getfixturevalue("db")
    with open_room() as room:
        yield room


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(call: pytest.CallInfo[Any]) -> Generator[None, Any]:
    """Adds the simulated faults and their seed to the report of a test that fails after its ``with faults(…)`` has
    ended. Forgets those of the previous test during setup."""
    report = (yield).get_result()
    if call.when == "setup":
        fault_mode.forget_latest()
    elif report.failed and call.excinfo is not None:
        notes = getattr(call.excinfo.value, "__notes__", ())
        if fault_mode.latest and fault_mode.latest not in notes:
            report.sections.append(("Simulated faults", fault_mode.latest))
