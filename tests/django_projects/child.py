"""The pytest process of one Django project. It collects the project's tests, and runs those that its parent names.

Its standard input is a socket to the parent, with one JSON value on each line. Its arguments are pytest's.
"""

import gc
import json
import os
import socket
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from django.http import QueryDict
from django.template import Context, Variable, VariableDoesNotExist

import postroom
from postroom.core.runtime import runtime
from postroom.live import page

MARKERS = ("medium", "slow", "browser")
SOURCE = Path(postroom.__file__).parent


class Child:
    """A plugin that replaces pytest's loop over the tests."""

    def __init__(self, parent: socket.socket) -> None:
        self._parent = parent
        self._errors: dict[str, str] = {}
        self._reports: list[pytest.TestReport] = []

    def pytest_configure(self, config: pytest.Config) -> None:
        for marker in (*MARKERS, "databases"):  # the parent acts on them; pyproject.toml describes them
            config.addinivalue_line("markers", marker)

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self._errors[report.nodeid] = report.longreprtext

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._reports.append(report)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        items = {item.nodeid: item for item in session.items}
        self._send({"tests": [_describe(item) for item in session.items], "errors": self._errors})
        gc.freeze()  # as in tests/conftest.py
        # A module declares its workers only once, so that must not happen in a test's copy of the runtime.
        runtime.current().registry.import_handlers()
        page.WAIT = page.USABLE  # or a busy machine would look like a broker that is down
        for line in self._parent.makefile():
            test, next_test = json.loads(line)
            session.config.hook.pytest_runtest_protocol(item=items[test], nextitem=items.get(next_test))
            self._send(_outcome(self._reports))
            self._reports.clear()
        return True

    def _send(self, value: object) -> None:
        self._parent.sendall(json.dumps(value).encode() + b"\n")


class StrictTemplates:
    """A plugin that fails a test in which one of Postroom's templates reads a missing variable, key or attribute.

    Django's ``string_if_invalid`` would overlook ``{% if %}`` and ``{% for %}``. A template may still read an
    attribute of None, and a field that a form has not sent.
    """

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self) -> Iterator[None]:
        missing_variables = set()
        resolve = Variable.resolve

        def resolve_and_record(variable: Variable, context: Context) -> object:
            try:
                return resolve(variable, context)
            except VariableDoesNotExist as error:
                _, container = error.params
                is_ours = Path(context.render_context.template.origin.name).is_relative_to(SOURCE)
                if is_ours and not isinstance(container, QueryDict | None):
                    missing_variables.add(f"{context.template_name} reads the missing variable {variable}")
                raise

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Variable, "resolve", resolve_and_record)
            yield
        # The test fails only now, because the operators of {% if %} swallow exceptions.
        if missing_variables:
            pytest.fail("\n".join(sorted(missing_variables)), pytrace=False)


def _describe(item: pytest.Item) -> dict[str, object]:
    databases = item.get_closest_marker("databases")
    return {
        "id": item.nodeid,
        "line": item.location[1],
        "databases": databases.args if databases else None,
        "marks": [name for name in MARKERS if item.get_closest_marker(name)],
    }


def _outcome(reports: list[pytest.TestReport]) -> dict[str, object]:
    """Sums up the reports of a test's setup, call, subtests and teardown."""
    skipped_reports = [report for report in reports if report.skipped]
    return {
        "failures": [report.longreprtext for report in reports if report.failed],
        "skipped": _reason(skipped_reports[0]) if skipped_reports else None,
        "output": reports[-1].sections,
    }


def _reason(report: pytest.TestReport) -> str:
    if isinstance(report.longrepr, tuple):
        return report.longrepr[2].removeprefix("Skipped: ")
    return f"expected to fail: {report.wasxfail}"


if __name__ == "__main__":
    connection = socket.socket(fileno=os.dup(0))  # pytest replaces standard input
    sys.exit(pytest.main(sys.argv[1:], plugins=[Child(connection), StrictTemplates()]))
