"""``postroom job --export`` and ``postroom replay``. A replay keeps its process, so each one is a subprocess."""

import json
import os
import sqlite3
import subprocess
import sys
import uuid
from contextlib import closing
from pathlib import Path

import pytest

from testbed.waiting import TIMEOUT

KEY = "Y2hhbmdlLW1lLWNoYW5nZS1tZS1jaGFuZ2UtbWUtISE="

JOBS = """
import asyncio, atexit, os
from datetime import datetime
from decimal import Decimal
from postroom import AsyncRun, Run, Secret, current_job, flow, job, on_buried

def work(name):
    print("ran", name)
    if name in os.environ["BROKEN"].split():
        raise ValueError(f"{name} is broken")
    return name

@on_buried
def alert(*_):
    print("ran on_buried")

@job(formerly="invoice", keep_details=True)
def receipt(order: int) -> None:
    work("receipt")

@job(max_attempts=1, queue="billing")
async def charge(amount: Decimal, at: datetime, token: Secret) -> None:
    print(repr(amount), at.isoformat(), len(token.get_secret_value()), current_job().headers["tenant"])
    await receipt.aenqueue(7)
    await receipt.with_options(delay=3600).aenqueue(8)
    if os.environ["BROKEN"]:
        raise ValueError(f"refused {token.get_secret_value()}")
    atexit.register(receipt.enqueue, 9)

@flow(max_attempts=1)
def parcel(run: Run, name: str) -> None:
    run.step(work, f"weigh-{name}")
    run.step(work, f"label-{name}")

@flow(max_attempts=1)
def ship(run: Run) -> None:
    run.step(work, "reserve")
    run.each(work, ["pack-a", "pack-b"])
    run.step(parcel, "a")
    run.sleep(3600)
    run.step(work, "survey")

async def slow():
    await asyncio.sleep(0.2)
    work("slow")

@flow(max_attempts=1)
async def impatient(run: AsyncRun) -> None:
    await run.options(timeout=0.01).step(slow)
    await run.wait_for("paid", timeout=60)
"""

DJANGO_FILES = {
    "manage.py": """
import os, sys
from django.core.management import execute_from_command_line
os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
execute_from_command_line(sys.argv)
""",
    "settings.py": """
from pathlib import Path
BASE_DIR = Path(__file__).parent
SECRET_KEY = "for tests"
INSTALLED_APPS = ["postroom.django", "postroom.processors.tasks", "shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": BASE_DIR / "shop.db",
                         "OPTIONS": {"transaction_mode": "IMMEDIATE"}}}
TASKS = {"default": {"BACKEND": "postroom.processors.tasks.PostroomBackend", "OPTIONS": {"max_attempts": 1}}}
""",
    "shop/__init__.py": "",
    "shop/tasks.py": """
import subprocess, sys
from django.tasks import task
from .jobs import work

@task
async def report() -> None:
    work("report")
    command = [sys.executable, "manage.py", "shell", "-c", "from shop.jobs import *; transaction.atomic(book)()"]
    subprocess.run(command, check=False)
""",
    "shop/jobs.py": """
import os
from contextlib import suppress
from django.db import transaction
from postroom import Run, flow, job

def work(name):
    print("ran", name)
    if name in os.environ["BROKEN"].split():
        raise ValueError(f"{name} is broken")

@job
def receipt(order: int) -> None: ...

def book():
    receipt.enqueue(1)
    with suppress(KeyError), transaction.atomic():
        receipt.enqueue(2)
        raise KeyError
    work("book")

@flow(max_attempts=1)
def checkout(run: Run, order: int) -> None:
    run.step(work, "reserve")
    run.once(book)
""",
}

SQLALCHEMY_JOBS = """
import os
from sqlalchemy import create_engine
from sqlalchemy.orm import sessionmaker
from postroom import job
from postroom.sqlalchemy import bind

bind(sessionmaker(create_engine("sqlite:///shop.db")))

@job
def receipt(order: int) -> None: ...

@job(once=True)
def pay(order: int) -> None:
    receipt.enqueue(order)
"""


class Shop:
    """An application in a folder. ``broken`` names the steps that raise an exception."""

    def __init__(self, folder: Path, broker: str, files: dict[str, str]) -> None:
        self.folder = folder
        self._command = ["manage.py", "postroom"] if "manage.py" in files else ["-m", "postroom"]
        self._environment = {
            **os.environ,
            "POSTROOM_BROKER": broker,
            "POSTROOM_NAMESPACE": f"n{uuid.uuid4().hex[:8]}",
            "POSTROOM_ENCRYPTION_KEYS": KEY,
        }
        if "jobs.py" in files:
            self._environment["POSTROOM_APP"] = "jobs"
        for name, text in files.items():
            (folder / name).parent.mkdir(exist_ok=True)
            (folder / name).write_text(text)

    def python(self, *words: str, broken: str = "", status: int = 0, typed: str = "") -> str:
        process = subprocess.run(
            [sys.executable, *words],
            cwd=self.folder,
            env={**self._environment, "BROKEN": broken},
            input=typed,
            capture_output=True,
            text=True,
            timeout=3 * TIMEOUT,
            check=False,
        )
        assert process.returncode == status, process.stdout + process.stderr
        return process.stdout + process.stderr

    def postroom(self, *words: str, **options) -> str:
        return self.python(*self._command, *words, **options)

    def export(self, job_id: str) -> str:
        text = self.postroom("job", job_id, "--export")
        (self.folder / "job.json").write_text(text)
        return text

    def rows(self, table: str) -> list[tuple]:
        with closing(sqlite3.connect(self.folder / "shop.db")) as connection:
            return connection.execute(f"SELECT * FROM {table}").fetchall()


def steps_in(output: str) -> list[str]:
    return [line.removeprefix("ran ") for line in output.splitlines() if line.startswith("ran ")]


@pytest.fixture
def shop(tmp_path: Path) -> Shop:
    return Shop(tmp_path, f"sqlite:///{tmp_path}/postroom.db", {"jobs.py": JOBS})


@pytest.mark.slow
def test_a_dead_job_runs_with_its_exact_call_and_its_jobs_are_only_listed(shop: Shop) -> None:
    call = "charge.enqueue(Decimal('1.10'), datetime.fromisoformat('2027-01-02T03:04+01:00'), 'blue-teapot')"
    code = f"from jobs import *; from postroom import set_tenant\nwith set_tenant('acme'): print({call})"
    job_id = shop.python("-c", code).strip()
    shop.postroom("worker", "billing", "--until-empty", broken="charge")
    exported = shop.export(job_id)
    assert "blue-teapot" not in exported
    waiting = shop.postroom("peek", "receipt", "--json")

    failed = shop.postroom("replay", "job.json", "--pdb", broken="charge", status=1, typed="p amount * 2\nq\n")
    assert "Decimal('1.10') 2027-01-02T03:04:00+01:00 11 acme" in failed
    assert "failed: ValueError: refused **********" in failed
    assert "(Pdb) Decimal('2.20')" in failed
    assert "blue-teapot" not in failed
    assert steps_in(failed) == []

    repaired = shop.postroom("replay", "job.json")
    assert "succeeded\n\nit has enqueued (not sent)\n  receipt(order=7)\n  receipt(order=8) in " in repaired
    assert "because this process has replayed a job" in repaired
    assert shop.export(job_id) == exported
    assert len(shop.postroom("peek", "receipt", "--json").splitlines()) == len(waiting.splitlines())


@pytest.mark.slow
def test_a_flow_continues_at_its_failed_item_and_stops_at_a_sleep(shop: Shop) -> None:
    flow_id = shop.python("-c", "from jobs import *; print(ship.enqueue())").strip()
    shop.postroom("worker", "--until-empty", broken="pack-b")
    shop.export(flow_id)
    failed = shop.postroom("replay", "job.json", "--pdb", broken="pack-b", status=1, typed="p name\nq\n")
    assert steps_in(failed) == ["pack-b"]
    assert "(Pdb) 'pack-b'" in failed
    repaired = shop.postroom("replay", "job.json")
    assert steps_in(repaired) == ["pack-b", "weigh-a", "label-a"]
    assert "stopped, because it sleeps until" in repaired
    assert "enqueued" not in repaired


@pytest.mark.slow
def test_a_child_flow_repeats_no_finished_step(shop: Shop) -> None:
    flow_id = shop.python("-c", "from jobs import *; print(ship.enqueue())").strip()
    shop.postroom("worker", "--until-empty", broken="label-a")
    _, child = json.loads(shop.export(flow_id))["flows"]
    assert steps_in(shop.postroom("replay", "job.json")) == ["label-a"]
    shop.export(child["id"])
    assert steps_in(shop.postroom("replay", "job.json")) == ["label-a"]


@pytest.mark.slow
def test_a_renamed_child_flow_repeats_no_finished_step_in_a_replay_or_after_a_requeue(shop: Shop) -> None:
    flow_id = shop.python("-c", "from jobs import *; print(ship.enqueue())").strip()
    shop.postroom("worker", "--until-empty", broken="label-a")
    shop.export(flow_id)
    renamed = JOBS.replace("parcel", "package").replace(")\ndef package", ', formerly="parcel")\ndef package')
    (shop.folder / "jobs.py").write_text(renamed)
    replayed = steps_in(shop.postroom("replay", "job.json"))
    shop.postroom("dead", "requeue", "ship", flow_id)
    requeued = steps_in(shop.postroom("worker", "--until-empty"))
    assert (replayed, requeued) == (["label-a"], ["label-a"])
    assert "no dead letters" in shop.postroom("dead")


@pytest.mark.slow
def test_a_step_of_an_async_flow_has_no_time_limit(shop: Shop) -> None:
    shop.export(shop.python("-c", "from jobs import *; print(impatient.enqueue())").strip())
    output = shop.postroom("replay", "job.json")
    assert steps_in(output) == ["slow"]
    assert "waits for the notification 'paid'" in output


@pytest.mark.slow
def test_a_finished_job_is_exported_from_the_history_and_runs_under_its_new_name(shop: Shop) -> None:
    job_id = shop.python("-c", "from jobs import *; print(receipt.enqueue(1))").strip()
    shop.postroom("worker", "receipt", "--until-empty")
    (shop.folder / "job.json").write_text(shop.export(job_id).replace('"receipt"', '"invoice"'))
    assert steps_in(shop.postroom("replay", "job.json")) == ["receipt"]


@pytest.mark.slow
def test_a_wrong_file_is_refused(shop: Shop) -> None:
    assert "none.json cannot be read" in shop.postroom("replay", "none.json", status=1)
    assert "jobs.py is not an exported job" in shop.postroom("replay", "jobs.py", status=1)
    exported = shop.export(shop.python("-c", "from jobs import *; print(receipt.enqueue(1))").strip())
    (shop.folder / "job.json").write_text(exported.replace('"receipt"', '"reciept"'))
    assert "no job or flow for the queue 'reciept'" in shop.postroom("replay", "job.json", status=1)


@pytest.mark.slow
def test_a_job_with_once_runs_in_each_replay_and_still_in_a_worker(tmp_path: Path) -> None:
    shop = Shop(tmp_path, f"sqlite:///{tmp_path}/postroom.db", {"jobs.py": SQLALCHEMY_JOBS})
    shop.export(shop.python("-c", "from jobs import *; print(pay.enqueue(5))").strip())
    for _ in range(2):
        assert "receipt(order=5)" in shop.postroom("replay", "job.json")
    assert shop.rows("postroom_outbox") == []
    assert "has run before" not in shop.postroom("worker", "pay", "--until-empty")


@pytest.mark.slow
def test_a_replay_leaves_the_original_and_the_outbox_in_djangos_database_alone(project, tmp_path: Path) -> None:
    (tmp_path / "site").mkdir()
    shop = Shop(tmp_path / "site", project.broker, DJANGO_FILES)
    shop.python("manage.py", "migrate")
    code = "from shop.jobs import *; from shop.tasks import *; print(checkout.enqueue(5), report.enqueue().id)"
    flow_id, task_id = shop.python("manage.py", "shell", "-v0", "-c", code).split()
    assert json.loads(shop.export(flow_id))["payload"] == "5"
    shop.postroom("worker", "--until-empty", broken="book report")
    with closing(sqlite3.connect(shop.folder / "shop.db")) as connection, connection:
        values = "receipt", 1.0, b'{"id":"waiting"}', b'{"order":3}'
        connection.execute("INSERT INTO postroom_outbox (queue, published, meta, body) VALUES (?, ?, ?, ?)", values)
    tables = "postroom_outbox", "postroom_results", "postroom_task_result"
    rows = list(map(shop.rows, tables))

    exported = shop.export(flow_id)
    output = shop.postroom("replay", "job.json")
    assert steps_in(output) == ["book"]
    assert output.endswith("succeeded\n\nit has enqueued (not sent)\n  receipt(order=1)\n")
    assert shop.export(flow_id) == exported

    shop.export(task_id)
    output = shop.postroom("replay", "job.json")
    assert steps_in(output) == ["report"]
    assert "cannot enqueue" in output
    assert list(map(shop.rows, tables)) == rows
