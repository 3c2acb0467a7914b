"""The pytest plugin, which writes each test's outcome to the file ``outcomes``."""

import json
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from .settings import SETTINGS

os.environ.update(TEST_BROKER=str(SETTINGS["broker_url"]), TEST_BACKEND=str(SETTINGS["result_backend"]))


@pytest.hookimpl(tryfirst=True)
def pytest_fixture_setup(fixturedef: pytest.FixtureDef[object], request: pytest.FixtureRequest) -> object:
    """Replaces the fixture that starts Celery's worker in the tests' process. The soak has started consumers."""
    if fixturedef.argname != "celery_session_worker":
        return None
    app = request.getfixturevalue("celery_session_app")
    app.register_task(app.loader.import_task_module("t.integration.tasks").ClassBasedAutoRetryTask)
    worker = SimpleNamespace(app=app)
    fixturedef.cached_result = (worker, fixturedef.cache_key(request), None)  # type: ignore[arg-type]
    return worker


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Records each phase and each subtest."""
    outcome = "expected_failure" if hasattr(report, "wasxfail") and report.skipped else report.outcome
    details = report.longrepr
    crash = getattr(details, "reprcrash", None)
    reason = getattr(report, "wasxfail", None) or (details[2] if isinstance(details, tuple) else crash or details)
    with (Path(os.environ["SCENE_FOLDER"]) / "outcomes").open("a") as file:
        file.write(json.dumps([report.nodeid.rpartition("/")[2], outcome, str(reason or "")[:400]]) + "\n")
