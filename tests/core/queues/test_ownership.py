"""A queue belongs to the project that first served it."""

import copy
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from postroom.base.wire.message import new_id
from testbed.waiting import TIMEOUT
from tests.project import Project, eventually

JOB = """
@postroom.job
def {name}() -> None:
    with open({log!r}, "a") as log:
        print("{package}", "{name}", file=log)
"""


def application(project: Project, folder: str, package: str, *jobs: str) -> Project:
    """Returns an application with these jobs on the project's broker. Each job appends a line to ``ran.log``."""
    other = copy.copy(project)
    other.folder = project.folder / folder
    other.environment = {**project.environment, "POSTROOM_APP": package}
    (other.folder / package).mkdir(parents=True, exist_ok=True)
    log = str(project.folder / "ran.log")
    source = "".join(JOB.format(name=name, package=package, log=log) for name in jobs)
    (other.folder / package / "__init__.py").write_text("import postroom\n" + source)
    return other


def ran(project: Project) -> list[str]:
    log = Path(project.folder, "ran.log")
    return log.read_text().splitlines() if log.exists() else []


def work(project: Project) -> str:
    """Runs a worker until its queues are empty, and returns its log."""
    result = project.command("worker", "--until-empty")
    assert result.status == 0, result
    return result.err


@pytest.fixture
def job() -> str:
    return f"delete_{new_id()[-8:].lower()}"


def test_another_projects_worker_refuses_the_queue(project: Project, job: str) -> None:
    shop, blog = application(project, "a", "shop", job), application(project, "b", "blog", job)
    work(shop)
    blog.ok("publish", job, "{}")
    refusal = blog.command("worker", "--until-empty")
    assert refusal.status != 0
    assert f"Another project owns 1 queue of this one: {job}" in refusal.err
    assert "The owner has the Python packages shop" in refusal.err
    work(shop)
    assert ran(project) == [f"shop {job}"]


@pytest.mark.medium
def test_the_other_queues_are_served_and_the_check_names_the_command(local: Project) -> None:
    shop, blog = application(local, "a", "shop", "delete"), application(local, "b", "blog", "delete", "render")
    work(shop)
    shop.ok("publish", "delete", "{}")
    blog.ok("publish", "render", "{}")
    assert "postroom adopt --queues" in work(blog)
    assert ran(local) == ["blog render"]
    check = blog.command("check")
    assert check.status == 2
    assert "postroom adopt --queues" in check.out
    assert "[other-project]" in check.out
    assert "[other-project]" not in shop.command("check").out


@pytest.mark.medium
def test_a_new_release_folder_and_a_new_package_need_no_step(local: Project) -> None:
    work(application(local, "monday", "shop", "delete"))
    application(local, "tuesday", "shop")
    tuesday = application(local, "tuesday", "orders", "delete")
    with (tuesday.folder / "orders" / "__init__.py").open("a") as source:
        source.write("import shop\n")
    work(tuesday)
    wednesday = application(local, "wednesday", "orders", "delete")
    wednesday.ok("publish", "delete", "{}")
    work(wednesday)
    assert ran(local) == ["orders delete"]


@pytest.mark.slow
def test_a_renamed_project_adopts_its_queues(project: Project, job: str) -> None:
    shop, store = application(project, "a", "shop", job), application(project, "b", "store", job)
    work(shop)
    shop.ok("publish", job, "{}")
    assert f"{job} belongs to this project" in store.ok("adopt", "--queues")
    assert shop.command("worker", "--until-empty").status != 0
    work(store)
    assert ran(project) == [f"store {job}"]


@pytest.mark.slow
def test_a_reload_takes_no_queue_of_another_project(local: Project) -> None:
    work(application(local, "a", "shop", "delete"))
    blog = application(local, "b", "blog", "render")
    worker = blog.start("worker")
    try:
        eventually(lambda: "render" in worker.written()[1], worker)
        application(local, "b", "blog", "render", "delete", "index")
        blog.ok("publish", "delete", "{}")
        blog.ok("publish", "index", "{}")
        worker.send_signal(signal.SIGHUP)
        eventually(lambda: ran(local), worker)
    finally:
        worker.terminate()
        _, log = worker.communicate(timeout=TIMEOUT)
    assert "Another project owns 1 queue of this one: delete" in log
    assert ran(local) == ["blog index"]
    assert local.broker_figures("delete").ready == 1


@pytest.mark.slow
def test_two_django_projects_are_told_apart(tmp_path: Path) -> None:
    """Both have a ``manage.py``, which Python also lists as ``__mp_main__``."""

    def work_in(name: str) -> subprocess.CompletedProcess[str]:
        folder = tmp_path / name
        folder.mkdir()
        subprocess.run([sys.executable, "-m", "django", "startproject", name, folder], check=True)
        (folder / name / "jobs.py").write_text("import postroom\n@postroom.job\ndef welcome(): ...\n")
        with (folder / name / "settings.py").open("a") as settings:
            print(f'INSTALLED_APPS += ["postroom.django", "{name}"]', file=settings)
            print(f'POSTROOM = {{"BROKER": "sqlite:///{tmp_path}/shared.db"}}', file=settings)
        manage = partial(subprocess.run, cwd=folder, capture_output=True, text=True, timeout=TIMEOUT)
        manage([sys.executable, "manage.py", "migrate"], check=True)
        return manage([sys.executable, "manage.py", "postroom", "worker", "--until-empty"])

    assert work_in("shop").returncode == 0
    refusal = work_in("blog")
    assert refusal.returncode != 0
    assert "The owner has the Python packages shop." in refusal.stderr
    assert "manage.py postroom adopt --queues" in refusal.stderr
