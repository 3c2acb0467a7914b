"""A command that Postroom suggests does what it says when it is pasted into a shell."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

IDS = ["Smith & Sons", "it's $(touch run) `touch run`", "--help", "--settings=other", "--", "a  postroom job"]

JOBS = """
from postroom import job

@job(max_attempts=1)
def report(number: int) -> None:
    raise ValueError(f"report {number} has no data")
"""

SETTINGS = """
SECRET_KEY = "for tests"
INSTALLED_APPS = ["postroom.django", "shop"]
POSTROOM = {"BROKER": "sqlite:///queues.db"}
"""

MANAGE = f"""#!{sys.executable}
import os
from django.core.management import execute_from_command_line

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "settings")
execute_from_command_line()
"""


@pytest.mark.parametrize("program", ["postroom", "manage.py postroom"])
def test_the_logs_command_shows_the_dead_letter_whatever_its_id(tmp_path: Path, program: str) -> None:
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("POSTROOM_", "DJANGO_"))}
    environment["PATH"] = os.pathsep.join([str(tmp_path), str(Path(sys.executable).parent), os.defpath])
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/__init__.py").touch()
    (tmp_path / "shop/jobs.py").write_text(JOBS)
    if program == "postroom":
        environment |= {"POSTROOM_APP": "shop.jobs", "POSTROOM_BROKER": "sqlite:///queues.db"}
        python = [sys.executable]
    else:
        (tmp_path / "settings.py").write_text(SETTINGS)
        (tmp_path / "manage.py").write_text(MANAGE)
        (tmp_path / "manage.py").chmod(0o700)
        python = ["manage.py", "shell"]

    def run(*words: str) -> str:
        done = subprocess.run(words, cwd=tmp_path, env=environment, text=True, capture_output=True, check=False)
        return done.stdout + done.stderr

    enqueue = f"for number, name in enumerate({IDS}): report.with_options(job_id=name).enqueue(number)"
    run(*python, "-c", f"from shop.jobs import report\n{enqueue}")
    log = run(*program.split(), "worker", "--until-empty")
    suggestions = re.findall(rf"(report \d has no data).*For details, run: ({program} .*)", log)
    assert len(suggestions) == len(IDS), log
    for error, command in suggestions:
        assert error in run("sh", "-c", command), command
    assert not (tmp_path / "run").exists()
