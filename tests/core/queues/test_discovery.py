"""The forms in which an application can be named, and which of its modules are imported."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from postroom import configure
from postroom.core.queues import discovery, registry
from postroom.errors import DeclarationError
from postroom.operate.import_application import load_application

SOURCE = """
calls = []
def create_app(name="default"):
    calls.append(name)
def needs_settings(settings): ...
class Application:
    def __call__(self):
        calls.append("the application")
app = Application()
"""


@pytest.fixture(autouse=True)
def _application(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    (tmp_path / "kiosk").mkdir()
    (tmp_path / "kiosk/__init__.py").write_text(SOURCE)
    (tmp_path / "kiosk/workers.py").write_text("import kiosk; kiosk.calls.append('workers')")
    monkeypatch.syspath_prepend(tmp_path)
    yield
    for name in [name for name in sys.modules if name.partition(".")[0] == "kiosk"]:
        del sys.modules[name]


@pytest.mark.parametrize(
    ("app", "calls"),
    [
        ("kiosk", []),
        ("kiosk:app", []),
        ("kiosk:create_app", ["default"]),
        ("kiosk:create_app()", ["default"]),
        ("kiosk:create_app(name='live')", ["live"]),
    ],
)
def test_a_factory_is_called_once_before_the_workers_are_imported(app: str, calls: list[str]) -> None:
    discovery.load(app)
    assert discovery.load(app).calls == [*calls, "workers"]


def test_a_web_process_or_a_test_does_not_call_the_factory_again() -> None:
    configure(app="kiosk:create_app")
    discovery.load_configured()
    assert sys.modules["kiosk"].calls == ["workers"]


@pytest.mark.parametrize(
    ("app", "why"),
    [
        ("kiosk:create_ap", "module 'kiosk' has no 'create_ap'; did you mean 'create_app'"),
        ("kiosk:needs_settings", "cannot be called as a factory: missing a required argument: 'settings'"),
        ("kiosk:create_app(live)", "is not a call with literal arguments"),
        ("kiosk:create_app(", "is not a call with literal arguments"),
        ("kiosk.py:app", "did you mean 'kiosk:app'"),
        (":app", "there is no module ''"),
    ],
)
def test_discovery_explains_a_wrong_application(app: str, why: str) -> None:
    with pytest.raises(DeclarationError, match=why):
        discovery.load(app)


SEND = "def send() -> None: ...\n"
JOB = f"from postroom import job\n@job\n{SEND}"
SCRIPT = "raise SystemExit('it was imported')\n"
HELPERS = """
from postroom import job
class Defaults:
    def task(self, function):
        return job(function)
    __call__ = task
class Report:
    def __init_subclass__(cls):
        job(cls.__name__)(cls.run)
"""


def write(folder: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (folder / "kiosk" / name).parent.mkdir(exist_ok=True, parents=True)
        (folder / "kiosk" / name).write_text(text)


@pytest.mark.usefixtures("own_registry")
@pytest.mark.parametrize(
    "file",
    [
        "jobs.py",
        "tasks.py",
        "tasks/__init__.py",
        "tasks/mail/daily/send.py",
        "tasks/ab_tests.py",
        "tasks/migrations.py",
        "queue_processors.py",
        "worker/queue_processors.py",
    ],
)
def test_conventional_modules_are_imported(tmp_path: Path, file: str) -> None:
    write(tmp_path, {file: JOB})
    discovery.load("kiosk")
    assert "send" in registry.assignments()


@pytest.mark.usefixtures("own_registry")
def test_jobs_are_found_however_they_are_declared(tmp_path: Path) -> None:
    ways = {
        "by_method": "@Defaults().task\ndef by_method() -> None: ...",
        "by_instance": "@Defaults()\ndef by_instance() -> None: ...",
        "by_subclass": "class by_subclass(Report):\n    @staticmethod\n    def run() -> None: ...",
    }
    files = {f"jobs/{way}.py": f"from kiosk.helpers import *\n{source}" for way, source in ways.items()}
    write(tmp_path, {"helpers.py": HELPERS, "jobs/__init__.py": "", **files})
    discovery.load("kiosk")
    assert ways.keys() <= registry.assignments().keys()


@pytest.mark.parametrize(
    "file",
    [
        "worker.py",
        "worker/__init__.py",
        "jobs/__main__.py",
        "jobs/run-once.py",
        "tasks/conftest.py",
        "tasks/tests.py",
        "tasks/test_mail.py",
        "tasks/mail_test.py",
        "tasks/mail/tests/workers.py",
        "tasks/migrations/0001_initial.py",
    ],
)
def test_scripts_tests_and_migrations_are_not_imported(tmp_path: Path, file: str) -> None:
    write(tmp_path, {file: SCRIPT})
    discovery.load("kiosk")
    assert {name for name in sys.modules if name.startswith("kiosk.")} == {"kiosk.workers"}


def test_a_folder_of_data_does_not_replace_a_variable(tmp_path: Path) -> None:
    write(tmp_path, {"jobs/__init__.py": "templates = 'loaded'", "jobs/templates/mail.html": ""})
    assert discovery.load("kiosk").jobs.templates == "loaded"


@pytest.mark.parametrize(
    ("source", "cause"),
    [
        ("import no_such_library", "No module named 'no_such_library'"),
        ("def (", "SyntaxError"),
        (SCRIPT, "SystemExit('it was imported')"),
    ],
)
def test_a_module_that_cannot_be_imported_is_named(tmp_path: Path, source: str, cause: str) -> None:
    write(tmp_path, {"tasks/deploy.py": source})
    with pytest.raises(DeclarationError) as raised:
        load_application("kiosk")
    assert cause in str(raised.value)
    assert "Postroom imports kiosk.tasks.deploy to find jobs. Correct that module, or rename" in str(raised.value)
