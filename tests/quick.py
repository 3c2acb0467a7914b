"""The option ``--quick`` of ``make test-quick``, which runs the tests that need no process, server or browser.

No list or marker says which these are. Every test begins, and one that is about to start a process is stopped there
and counts as skipped. Servers and browsers are processes too. Without the option, this plugin does nothing.
"""

import os
import sys
import traceback
from collections.abc import Generator

import pytest

REASON = "It starts a process, so only `make test` runs it."

STARTS = {"subprocess.Popen", "os.fork", "os.forkpty", "os.posix_spawn", "os.system"}
"""Python's audit events for the start of a process. The fork server of ``multiprocessing`` has none, so the few tests
that use it run too."""

EXEMPT = ("testbed.simulation", "tests.benchmarks.test_simulation", "tests.django_projects.projects")
"""The modules whose processes only isolate a test: those of a simulation, and the pytest of a Django project."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--quick", action="store_true", help="skip each test that is about to start a process")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("quick"):
        config.pluginmanager.register(Guard())


class Guard:
    def __init__(self) -> None:
        self._pid = os.getpid()
        self._testing = False
        self._stopped = False
        sys.addaudithook(self._audit)

    def _audit(self, event: str, arguments: tuple[object, ...]) -> None:
        if event in STARTS and self._testing and os.getpid() == self._pid and not _is_exempt():
            self._stopped = True
            pytest.skip(REASON)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self) -> Generator[None, object, object]:
        self._testing, self._stopped = True, False
        try:
            return (yield)
        finally:
            self._testing = False

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(self, item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        """Reports a stopped test as skipped, even if its cleanup has failed for lack of the process."""
        report = yield
        if self._stopped and report.failed:
            report.outcome, report.longrepr = "skipped", (str(item.path), 0, f"Skipped: {REASON}")
        return report


def _is_exempt() -> bool:
    return any(frame.f_globals.get("__name__", "").startswith(EXEMPT) for frame, _ in traceback.walk_stack(None))
