"""The forms in which an application can be named, and which of its modules are imported."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from postroom import configure
from postroom.core.queues import discovery, registry
from postroom.errors import DeclarationError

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
FOREIGN = "raise SystemExit('it was imported')\n"
COMMON = """
from functools import partial
import postroom
from postroom import job
patient = partial(job, max_attempts=9)
def logged(function):
    return patient(function)
def late(function):
    from postroom import job as late
    return late(function)
def cached(function):
    return cached(function)
def create_app():
    postroom.lifespan(print)
def create_other_app():
    app = object()
    @postroom.job
    def inside(): ...
    return app
def make(name):
    @postroom.job(name)
    def made(): ...
    return made
def in_group(group):
    def declare(function):
        return postroom.job(group=group)(function)
    return declare
def make_by_call(name):
    return postroom.job(name)(lambda: None)
"""


def write(folder: Path, files: dict[str, str]) -> None:
    for name, text in {"common.py": COMMON, **files}.items():
        (folder / "kiosk" / name).parent.mkdir(exist_ok=True, parents=True)
        (folder / "kiosk" / name).write_text(text)


@pytest.mark.usefixtures("own_registry")
@pytest.mark.parametrize(
    "files",
    [
        {"jobs.py": JOB},
        {"tasks.py": JOB},
        {"jobs/__init__.py": "", "jobs/mail.py": JOB, "jobs/script.py": FOREIGN, "jobs/tests.py": JOB + FOREIGN},
        {"jobs/mail.py": JOB},
        {"queue_processors.py": JOB, "worker.py": FOREIGN},
        {"worker/__init__.py": "", "worker/queue_processors.py": JOB},
        {"jobs.py": "import logging\nfrom .mail import send\nlog = logging.getLogger(__name__)", "mail.py": JOB},
        {"tasks.py": FOREIGN + "from .mail import send\nsend.enqueue()", "mail.py": JOB},
        {"tasks/ab_tests.py": JOB},
        {"tasks/test_connection.py": JOB + "@job\ndef test_connection(): ...\n"},
        {"tasks/migrations.py": JOB},
        {"tasks/migrations/__init__.py": "", "tasks/migrations/users.py": JOB},
        {"tasks/__init__.py": "", "tasks/mail/__init__.py": "", "tasks/mail/send.py": JOB},
        {"tasks/mail/daily/send.py": JOB},
        {"tasks.py": "from .common import make\ndef other():\n    pass\nsend = make('send')"},
        {"jobs.py": "from . import common\nfor name in ['send']:\n    common.make_by_call(name)"},
        {"jobs.py": "from .mail import send\n__all__ = ['send']", "mail.py": JOB},
        {"tasks.py": f"import postroom as p\n@p.job(max_attempts=2)\n{SEND}"},
        {"tasks.py": f"from postroom import *\n{SEND}send = job(send)"},
        {"tasks.py": "from postroom import Run, flow\n@flow('send')\ndef send(run: Run, event: int) -> None: ..."},
        {"jobs.py": "from postroom import assign_queue\n@assign_queue('send')\ndef send(event: int) -> None: ..."},
        {"jobs.py": "from postroom import job\ndef make(name):\n    job(name)(lambda: None)\nmake('send')"},
        {"tasks.py": f"from .common import (\n    job,\n)\n@job\n{SEND}"},
        {"tasks.py": f"from kiosk.common import patient as task\n@task\n{SEND}"},
        {"tasks.py": f"from . import common\n@common.logged\n{SEND}"},
        {"tasks.py": f"from .common import in_group\n{SEND}send = in_group('low')(send)"},
        {"tasks.py": f"import kiosk.common\n@kiosk.common.late\n{SEND}"},
    ],
    ids=str,
)
def test_jobs_and_tasks_are_imported_if_they_declare_something(tmp_path: Path, files: dict[str, str]) -> None:
    write(tmp_path, files)
    discovery.load("kiosk")
    assert "send" in registry.assignments()


@pytest.mark.parametrize(
    "source",
    [
        f"from celery import shared_task\n@shared_task\n{SEND}",
        f"from django_rq import job\nfrom postroom import queue_json_publish\n@job\n{SEND}",
        f"from no_such_library import flow\n@flow\n{SEND}",
        f"from .common import cached, job\n@cached\n{SEND}",
        f"from .jobs import job\n@job\n{SEND}",
        "from .common import create_app\napp = create_app()\n",
        "from .common import create_other_app\napp = create_other_app()\n",
        "from .common import make\ndef later():\n    return make('send')\n",
        "if False:\n    from .mail import send\n",
        f"from postroom import job\ndef main():\n    @job\n    {SEND}if __name__ == '__main__':\n    main()\n",
        f'"""\n{JOB}"""\n',
        "print 'postroom'\n",
    ],
)
@pytest.mark.parametrize("file", ["jobs.py", "tasks/__init__.py"])
def test_modules_of_these_names_that_are_something_else_are_not_imported(
    tmp_path: Path, file: str, source: str
) -> None:
    write(tmp_path, {file: FOREIGN + source, "mail.py": JOB + FOREIGN})
    discovery.load("kiosk")
    assert {name for name in sys.modules if name.startswith("kiosk.")} == {"kiosk.workers"}


@pytest.mark.parametrize(
    "files",
    [
        {"tasks/test_mail.py": JOB + FOREIGN + "def test_send(): ..."},
        {"tasks/mail_tests.py": JOB + FOREIGN + "from django.test import TestCase"},
        {"tasks/mail_test.py": JOB + FOREIGN + "class MailTests(Base): ..."},
        {"tasks/mail/tests/workers.py": JOB + FOREIGN},
        {"tasks/slow_tests/workers.py": JOB + FOREIGN, "tasks/slow_tests/test_mail.py": "def test_send(): ..."},
        {"tasks/migrations/__init__.py": "", "tasks/migrations/0001_initial.py": JOB + FOREIGN},
    ],
    ids=lambda files: next(iter(files)),
)
def test_tests_and_migrations_are_not_imported(tmp_path: Path, files: dict[str, str]) -> None:
    write(tmp_path, files)
    discovery.load("kiosk")
    assert not [name for name in sys.modules if name.startswith("kiosk.tasks.")]


def test_a_syntax_error_beside_a_job_is_reported(tmp_path: Path) -> None:
    write(tmp_path, {"jobs.py": JOB + "def ("})
    with pytest.raises(SyntaxError):
        discovery.load("kiosk")
