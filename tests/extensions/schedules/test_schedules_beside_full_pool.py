"""Each kind of schedule enqueues its job while long jobs fill the worker's pool."""

import os
from pathlib import Path

import pytest

from testbed.waiting import TIMEOUT, eventually
from testbed.written import whole_lines
from tests import forked

SETTINGS = """
SECRET_KEY = "x"
INSTALLED_APPS = ["postroom.django", "postroom.django.schedules", "shop"]
OPTIONS = dict(transaction_mode="IMMEDIATE", timeout=20)
DATABASES = dict(default=dict(ENGINE="django.db.backends.sqlite3", NAME="shop.db", OPTIONS=OPTIONS))
POSTROOM = dict(BROKER="sqlite:///{folder}/queues.db")
"""

JOBS = """
import os, time
from postroom import Run, Schedules, flow, job

schedules = Schedules()

def note(line):
    with open("notes", "a") as file:
        file.write(f"{line}\\n")

def hold() -> None:
    note("holding")
    while not os.path.exists("released"):
        time.sleep(0.05)

# Two queues, because one with long jobs would leave the last thread to the others.
long_jobs = [job(name=f"hold-{number}")(hold) for number in range(2)]

@job(dedicated=True)
def report(origin: str) -> None:
    note(origin)

@job(every="1s", dedicated=True)
def periodic_job() -> None:
    note("job")

@flow(every="1s", dedicated=True)
def periodic_flow(run: Run) -> None:
    note("flow")
"""

SET_SCHEDULES = """
from postroom.django.schedules.models import Schedule
jobs.schedules.set("user", jobs.report, {"origin": "user"}, every="1s")
Schedule.objects.create(name="admin", queue="report", payload={"origin": "admin"}, every="1s")
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", ["worker", "worker -c 2", "process_queue --all", "process_queue --all --processes 1 --threads 2"]
)
def test_schedules_enqueue_their_jobs_while_the_pool_is_full(tmp_path: Path, command: str) -> None:
    (tmp_path / "settings.py").write_text(SETTINGS.format(folder=tmp_path))
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/__init__.py").touch()
    (tmp_path / "shop/jobs.py").write_text(JOBS)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("POSTROOM_")}
    environment["DJANGO_SETTINGS_MODULE"] = "settings"

    def run(code: str) -> None:
        words = ["-c", f"import django\ndjango.setup()\nfrom shop import jobs\n{code}"]
        done = forked.run(words, tmp_path, environment, timeout=TIMEOUT)
        assert done.returncode == 0, done.stderr

    def notes() -> list[str]:
        return whole_lines(tmp_path / "notes")

    run("from django.core.management import call_command\ncall_command('migrate')")
    run("for long_job in jobs.long_jobs: long_job.enqueue()")
    worker = forked.start(["-m", "django", "postroom", *command.split()], tmp_path, environment)
    try:
        eventually(lambda: notes().count("holding") == 2)
        run(SET_SCHEDULES)
        earlier = len(notes())
        eventually(lambda: all(notes()[earlier:].count(origin) >= 2 for origin in ("job", "flow", "user", "admin")))
    finally:
        (tmp_path / "released").touch()
        worker.terminate()
        print(*worker.communicate(TIMEOUT))
