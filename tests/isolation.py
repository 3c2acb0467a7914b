"""Makes a test independent of which process runs it.

The tests of a file run in one process and always in the same order, and what they change there is undone afterwards.
"""

import os
import re
import sys
import sysconfig
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

import pytest
from xdist.scheduler import LoadScopeScheduling

import postroom
from postroom.core.relay.background_relay import relay_of_process
from postroom.core.runtime import runtime
from testbed.waiting import TIMEOUT
from tests.django_projects.projects import PROJECTS, ROOT
from tests.tiers import TIERS, Tier

LIBRARIES = tuple(
    {str(Path(postroom.__file__).parent), *map(sysconfig.get_path, ("stdlib", "platstdlib", "purelib", "platlib"))}
)

PROJECT_FOLDERS = [f"{(project.folder / project.tests).relative_to(ROOT)}/" for project in PROJECTS]

USUAL_SECONDS = {Tier.short: 0.2, Tier.medium: 1, Tier.slow: 5}
LONG_TEST_FOLDERS = ("tests/soaks/", "tests/examples/", "tests/docs/")
"""A slow test in these folders takes several times as long as others."""


class FileScheduling(LoadScopeScheduling):
    """Gives a process whole files, or larger groups of tests if these share something that is slow to start."""

    def _split_scope(self, nodeid: str) -> str:
        scope = _file_or_project(nodeid)
        if scope in PROJECT_FOLDERS:  # one child process serves a Django project and a database
            database = re.search(r"\[(postgres|mariadb)", nodeid)
            return scope + (database[1] if database else "")
        if "rabbitmq" in nodeid and self._has_few_rabbitmq_tests():
            return "rabbitmq"  # so that only one node is started
        return scope

    def _has_few_rabbitmq_tests(self) -> bool:
        return self.config.getoption("tier") in ("short", "medium") and not self.config.getoption("area")


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: object) -> FileScheduling:
    config.option.loadscopereorder = config.getoption("tier") is not None
    return FileScheduling(config, log)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Starts a run of all tiers with the longest files, so that its processes end together. By itself, xdist
    begins with the files that have the most tests, which leaves the soaks to the end."""
    if config.getoption("tier") is not None or not hasattr(config, "workerinput"):
        return
    seconds: Counter[str] = Counter()
    for item in items:
        tier = config.stash[TIERS][item.nodeid]
        is_long = tier is Tier.slow and item.nodeid.startswith(LONG_TEST_FOLDERS)
        seconds[_file_or_project(item.nodeid)] += USUAL_SECONDS[tier] * (6 if is_long else 1)
    items.sort(key=lambda item: -seconds[_file_or_project(item.nodeid)])


def _file_or_project(nodeid: str) -> str:
    file = nodeid.partition("::")[0]
    return next(filter(file.startswith, PROJECT_FOLDERS), file)


@pytest.fixture(scope="module", autouse=True)
def isolated_file() -> Iterator[None]:
    """Gives each file a copy of the runtime, and afterwards restores the environment, the import path and the working
    directory. It also unloads the applications that the file's tests have imported: their declarations are discarded
    with the copy, so the next import must declare them again."""
    environment, import_path, folder = dict(os.environ), list(sys.path), Path.cwd()
    previous_modules = set(sys.modules)
    previous_runtime = runtime.swap(runtime.current().copy())
    runtime.current().extensions.may_name_tenants = False  # Another file may have imported set_tenant.
    yield
    os.chdir(folder)
    sys.path[:] = import_path
    for name in os.environ.keys() - environment.keys() - {"PYTEST_CURRENT_TEST"}:
        del os.environ[name]
    os.environ.update(environment)
    runtime.swap(previous_runtime)
    for name in sys.modules.keys() - previous_modules:
        if _is_application(sys.modules[name]):
            _unload_module(name)


@pytest.fixture
def own_registry() -> Iterator[None]:
    """Keeps the queues, workers and settings of a test away from the other tests of its file."""
    _close_outboxes()
    previous_runtime = runtime.swap(runtime.current().copy())
    yield
    runtime.swap(previous_runtime)


def _close_outboxes() -> None:
    """Ends the relay's threads. They keep their connections briefly, and would drain an earlier test's outbox."""
    relay = relay_of_process()
    if relay.used():
        relay.pause(TIMEOUT)
        relay.go_on()


def _is_application(module: ModuleType | None) -> bool:
    file = vars(module).get("__file__") if isinstance(module, ModuleType) else None
    return file is not None and not file.startswith(LIBRARIES)


def _unload_module(name: str) -> None:
    del sys.modules[name]
    package, _, attribute = name.rpartition(".")
    if package in sys.modules:
        vars(sys.modules[package]).pop(attribute, None)  # or `from package import name` would find the old module
