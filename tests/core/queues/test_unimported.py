"""A worker names the jobs that its application does not import."""

import re
import tracemalloc
from pathlib import Path

import pytest

from postroom.core.queues.unimported import warnings_of_unimported
from tests.project import Project

SETTINGS = "SECRET_KEY = 'x'\nINSTALLED_APPS = ['postroom.django', 'shop']\n"
SETTINGS += "DATABASES = {'default': {'ENGINE': 'django.db.backends.sqlite3', 'NAME': 'site.db'}}\n"


def job(name: str, origin: str = "postroom") -> str:
    return f"from {origin} import job\n@job\ndef {name}() -> None: ...\n"


@pytest.fixture
def project(tmp_path: Path) -> Project:
    project = Project(tmp_path, f"sqlite:///{tmp_path}/postroom.db")
    files = {
        "settings.py": SETTINGS,
        "shop/jobs.py": job("served"),
        "shop/tests.py": job("of_a_test"),
        "shop/foreign.py": job("of_another_library", origin="django_rq"),
        "shop/common.py": "import postroom\ndef patient(function):\n    return postroom.job(function)\n",
        "shop/aliases.py": "from . import common\nnightly = common.patient\n",
        "shop/emails.py": job("welcome") + "raise SystemExit('it was imported')",
        "shop/reports/daily.py": "from shop.aliases import nightly as task\n@task\ndef report() -> None: ...\n",
        "billing/__init__.py": "",
        "billing/jobs.py": job("charge"),
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    return project


@pytest.mark.parametrize(
    "command",
    [
        pytest.param("worker --until-empty", id="worker"),
        pytest.param("worker --until-empty --in-process", marks=pytest.mark.medium),
        pytest.param("worker --until-empty --app django", marks=pytest.mark.medium),
        pytest.param("doctor", marks=pytest.mark.medium),
    ],
)
def test_each_unimported_job_is_named_once(project: Project, command: str) -> None:
    if "django" in command:
        project.environment["DJANGO_SETTINGS_MODULE"] = "settings"
    result = project.command(*command.split())
    printed = " ".join((result.out + result.err).split())
    assert re.findall(r"(\w+) will not run here", printed) == ["charge", "welcome", "report"], printed
    assert "add `import shop.emails` to" in printed


@pytest.mark.medium
def test_the_warning_precedes_the_error_of_an_application_without_jobs(project: Project) -> None:
    (project.folder / "single.py").touch()
    result = project.command("worker", "--app", "single")
    assert result.status == 1
    assert "add `import billing.jobs` to single.py" in result.err


@pytest.mark.medium
def test_the_search_holds_only_one_syntax_tree_at_a_time(project: Project, tmp_path: Path, monkeypatch) -> None:
    for number in range(40):
        (tmp_path / f"shop/large{number}.py").write_text(job(f"job{number}") + "total = len([1, 2])\n" * 200)
    monkeypatch.syspath_prepend(tmp_path)
    tracemalloc.start()
    try:
        assert len(warnings_of_unimported("shop")) >= 40
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 8_000_000
