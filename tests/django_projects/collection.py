"""Makes the tests of the Django projects tests of this pytest run, each under its own name.

Django can be set up only once in a process, so they cannot run here. Each test has a stand-in here, which has the
project's child process run the test and reports the result. Consecutive tests share a child if they have
the same project and database.
"""

import contextlib
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from .projects import PROJECTS, ChildDied, ChildProcess, DjangoProject, collect, started

NEXT_ITEM = pytest.StashKey[pytest.Item | None]()
RUNNING_CHILD = pytest.StashKey[tuple[ChildProcess, contextlib.ExitStack]]()


def pytest_collect_directory(path: Path, parent: pytest.Collector) -> pytest.Collector | None:
    """Collects a project's packages as plain folders, because pytest would import a package."""
    if any(path.is_relative_to(project.folder) for project in PROJECTS):
        return pytest.Dir.from_parent(parent, path=path)
    return None


def pytest_pycollect_makemodule(module_path: Path, parent: pytest.Collector) -> pytest.Collector | None:
    for project in PROJECTS:
        if module_path.is_relative_to(project.folder / project.tests):
            return CheckFile.from_parent(parent, path=module_path, project=project)
    return None


def pytest_pycollect_makeitem(collector: pytest.Collector, name: str, obj: object) -> pytest.Collector | None:
    """Collects a project from outside ``tests/`` where a module assigns it to a name that starts with ``test_``."""
    if name.startswith("test_") and isinstance(obj, DjangoProject):
        return Group.from_parent(collector, name=name, project=obj, prefix=f"{obj.tests}/")
    return None


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Brings the tests of one project and database together, so that they can share a child."""
    indexes = [index for index, item in enumerate(items) if isinstance(item, Check)]
    checks = sorted(
        (items[index] for index in indexes), key=lambda check: (PROJECTS.index(check.project), check.database)
    )
    for index, check in zip(indexes, checks, strict=True):
        items[index] = check


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    item.stash[NEXT_ITEM] = nextitem


class CheckFile(pytest.Module):
    """A file that only the child imports."""

    def __init__(self, *, project: DjangoProject, **node: Any) -> None:
        super().__init__(**node)
        self.project = project

    def collect(self) -> Iterator[pytest.Item | pytest.Collector]:
        return _members(self, self.project, f"{self.path.relative_to(self.project.folder)}::")


class Group(pytest.Collector):
    """The tests whose ids in the project start with ``prefix``, such as those of a class."""

    def __init__(self, *, project: DjangoProject, prefix: str, **node: Any) -> None:
        super().__init__(**node)
        self.project, self.prefix = project, prefix

    def collect(self) -> Iterator[pytest.Item | pytest.Collector]:
        return _members(self, self.project, self.prefix)


def _members(parent: pytest.Collector, project: DjangoProject, prefix: str) -> Iterator[Any]:
    try:
        collection = collect(project, _shared_folder(parent.config))
    except ChildDied as error:
        raise parent.CollectError(str(error)) from None
    for node_id, text in collection["errors"].items():
        if f"{node_id}::".startswith(prefix) or prefix.startswith(node_id):
            raise parent.CollectError(text)
    groups = set()
    for test in collection["tests"]:
        if not test["id"].startswith(prefix):
            continue
        name = test["id"].removeprefix(prefix)
        group, separator, _ = name.partition("[")[0].partition("::")
        if not separator:
            for database in test["databases"] or ["sqlite"]:
                display_name = _with_parameter(name, database) if test["databases"] else name
                yield Check.from_parent(parent, name=display_name, project=project, test=test, database=database)
        elif group not in groups:
            groups.add(group)
            yield Group.from_parent(parent, name=group, project=project, prefix=f"{prefix}{group}::")


def _shared_folder(config: pytest.Config) -> Path | None:
    """Returns the new folder in which xdist gives each of its processes a temporary one, or None without xdist."""
    return Path(config.option.basetemp).parent if hasattr(config, "workerinput") else None


def _with_parameter(name: str, parameter: str) -> str:
    return name.replace("[", f"[{parameter}-", 1) if "[" in name else f"{name}[{parameter}]"


class Check(pytest.Function):
    """The stand-in for one test on one database."""

    def __init__(self, *, project: DjangoProject, test: dict[str, Any], database: str, **node: Any) -> None:
        super().__init__(callobj=_run, **node)
        self.project, self.test, self.database = project, test, database
        for mark in test["marks"] if database == "sqlite" else [*test["marks"], database]:
            self.add_marker(mark)

    def reportinfo(self) -> tuple[Path, int, str]:
        return self.project.folder / self.test["id"].partition("::")[0], self.test["line"] or 0, self.name


def _run(request: pytest.FixtureRequest) -> None:
    check, session = request.node, request.session
    next_check = check.stash[NEXT_ITEM]
    if not isinstance(next_check, Check) or (next_check.project, next_check.database) != (
        check.project,
        check.database,
    ):
        next_check = None
    try:
        if check.get_closest_marker("browser"):
            request.getfixturevalue("chromium_installed")
        outcome = _child(request).run(check.test["id"], next_check and next_check.test["id"])
    except BaseException:
        _end_child(session)  # it may be dead or still in the test, so the following test gets a new one
        raise
    if next_check is None:
        _end_child(session)
    for title, text in outcome["output"]:
        check.add_report_section("call", title.removeprefix("Captured ").removesuffix(" call"), text)
    if outcome["failures"]:
        pytest.fail("\n\n".join(outcome["failures"]), pytrace=False)
    if outcome["skipped"] is not None:
        pytest.skip(outcome["skipped"])


def _child(request: pytest.FixtureRequest) -> ChildProcess:
    check, stash = request.node, request.session.stash
    if RUNNING_CHILD not in stash:
        server = None if check.database == "sqlite" else request.getfixturevalue(f"{check.database}_server")
        stack = contextlib.ExitStack()
        child = stack.enter_context(started(check.project, server))
        stash[RUNNING_CHILD] = child, stack
        request.session.addfinalizer(lambda: _end_child(request.session))  # after --exitfirst no last test ends it
    return stash[RUNNING_CHILD][0]


def _end_child(session: pytest.Session) -> None:
    """Lets the child finish, or kills it if an exception is being handled."""
    if RUNNING_CHILD in session.stash:
        _, stack = session.stash[RUNNING_CHILD]
        del session.stash[RUNNING_CHILD]
        stack.__exit__(*sys.exc_info())
