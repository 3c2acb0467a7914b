"""A worker names the jobs that its application does not import."""

import os
import re
import signal
import subprocess
import sys
import tracemalloc
from pathlib import Path

import pytest

from postroom.core.queues.unimported import warnings_of_unimported
from testbed.waiting import eventually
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


# Any process that opens shop/emails.py records its id, and then waits for as long as the file `hold` exists.
HOLD_THE_READER = """
import os, sys, time
def hold(event, arguments):
    if event == "open" and str(arguments[0]).endswith("shop/emails.py"):
        open(f"reader.{os.getpid()}", "w").close()
        while os.path.exists("hold"):
            time.sleep(0.01)
sys.addaudithook(hold)
"""
REPORTING_JOB = """
import os, postroom
open(f"importer.{os.getpid()}", "w").close()
@postroom.job
def served() -> None:
    open("ran.%s", "w").close()
"""


@pytest.mark.slow
def test_a_search_that_hangs_delays_no_start_no_job_and_no_reload(project: Project) -> None:
    folder, log = project.folder, project.folder / "log"
    (folder / "hold").touch()
    (folder / "sitecustomize.py").write_text(HOLD_THE_READER)
    (folder / "shop/jobs.py").write_text(REPORTING_JOB % "old")
    path = os.pathsep.join([str(folder), project.environment.get("PYTHONPATH", "")])

    def process_ids(role: str) -> set[int]:
        return {int(file.suffix[1:]) for file in folder.glob(f"{role}.*")}

    def runs_release(release: str) -> bool:
        assert project.command("publish", "served", stdin="{}").status == 0
        return (folder / f"ran.{release}").exists()

    with log.open("w") as output:
        worker = subprocess.Popen(
            [sys.executable, "-m", "postroom", "worker"],
            cwd=folder,
            env=project.environment | {"PYTHONPATH": path},
            stdin=subprocess.DEVNULL,
            stderr=output,
        )
    try:
        eventually(lambda: process_ids("reader"))
        eventually(lambda: runs_release("old"))
        (folder / "shop/jobs.py").write_text(REPORTING_JOB % "newer")
        worker.send_signal(signal.SIGHUP)
        eventually(lambda: runs_release("newer"))
        eventually(lambda: len(process_ids("reader")) == 2)
        assert process_ids("reader").isdisjoint({worker.pid, *process_ids("importer")})
        (folder / "hold").unlink()
        eventually(lambda: "report will not run here" in log.read_text())
    finally:
        worker.kill()
        worker.wait()
    assert re.findall(r"(\w+) will not run here", log.read_text()) == ["charge", "welcome", "report"]
    assert "each executor imports the application itself" not in log.read_text()
    assert "has failed" not in log.read_text()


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
