"""Where the SQLite file of an application is if no setting says so, and what becomes of a former file."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.medium

JOBS = """
from postroom import job

@job
def note(word: str) -> None:
    print("noted", word)
"""
ENQUEUE = "from shop.jobs import note; note.enqueue('it')"
WORKER = ("-m", "postroom", "worker", "--app", "shop.jobs", "--until-empty")
SETTINGS = """
SECRET_KEY = "x"
INSTALLED_APPS = ["postroom.django", "shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
"""


class Application:
    """The package ``shop`` in the folder ``source``."""

    def __init__(self, source: Path) -> None:
        self.source = source
        self.env = {name: value for name, value in os.environ.items() if not name.startswith(("POSTROOM", "DJANGO"))}
        self.env |= {"PYTHONPATH": str(source), "POSTROOM_PUBLISH_TIMEOUT": "30"}
        (source / "shop").mkdir(parents=True)
        (source / "shop/__init__.py").touch()
        (source / "shop/jobs.py").write_text(JOBS)

    def run(self, *words: str, cwd: Path, fails: bool = False, **variables: str) -> str:
        command = [sys.executable, *words]
        result = subprocess.run(
            command, cwd=cwd, env=self.env | variables, capture_output=True, text=True, check=False, timeout=120
        )
        output = result.stdout + result.stderr
        assert bool(result.returncode) == fails, output
        return output


def brokers_in(folder: Path) -> list[str]:
    return sorted(str(file.relative_to(folder)) for file in folder.rglob("postroom.db"))


def command_in(refusal: str) -> list[str]:
    match = re.search(r"`(postroom move .*?)`", refusal)
    assert match, refusal
    return shlex.split(match[1])


@pytest.mark.parametrize("variables", [{}, {"POSTROOM_BROKER": "sqlite:///postroom.db"}], ids=["default", "relative"])
def test_all_processes_use_the_file_beside_the_package(tmp_path: Path, variables: dict[str, str]) -> None:
    shop = Application(tmp_path / "our-packages")
    shop.env |= variables
    (tmp_path / "script.py").write_text(f"from postroom import Queue; Queue('others'); {ENQUEUE}")
    shop.run("script.py", cwd=tmp_path)
    assert "noted it" in shop.run(*WORKER, cwd=shop.source / "shop")
    assert brokers_in(tmp_path) == ["our-packages/postroom.db"]


@pytest.mark.parametrize("file", ["src/postroom.db", "postroom.db"], ids=["new", "of release 0.11"])
def test_a_package_has_the_same_file_with_and_without_src_in_its_name(tmp_path: Path, file: str) -> None:
    shop = Application(tmp_path / "src")
    variables = {"POSTROOM_BROKER": f"sqlite:///{tmp_path / file}"} if file == "postroom.db" else {}
    shop.run("-c", ENQUEUE.replace("shop", "src.shop"), cwd=tmp_path, **variables)
    shop.run("-c", ENQUEUE, cwd=shop.source)
    output = shop.run("-m", "postroom", "worker", "--app", "src.shop", "--until-empty", cwd=tmp_path)
    assert output.count("noted it") == 2
    assert brokers_in(tmp_path) == [file]


def test_a_worker_refuses_to_miss_the_file_of_a_shorter_package_name(tmp_path: Path) -> None:
    shop = Application(tmp_path / "backend")
    shop.run("-c", ENQUEUE, cwd=tmp_path)
    refusal = shop.run("-m", "postroom", "worker", "--app", "backend.shop", cwd=tmp_path, fails=True)
    assert f"its queue 'note' has jobs or workers in {shop.source}/postroom.db" in refusal


def test_an_installed_application_must_name_its_broker(tmp_path: Path) -> None:
    shop = Application(tmp_path / "site-packages")
    assert "Name the broker with an absolute path" in shop.run("-c", ENQUEUE, cwd=tmp_path, fails=True)
    assert brokers_in(tmp_path) == []


def test_jobs_in_two_folders_must_name_their_broker(tmp_path: Path) -> None:
    shop = Application(tmp_path / "src")
    (tmp_path / "more.py").write_text("from postroom import Queue; Queue('others')")
    refusal = shop.run("-c", f"import more; {ENQUEUE}", cwd=tmp_path, fails=True)
    assert f"they are in {tmp_path} and {shop.source}" in refusal


@pytest.mark.slow
def test_jobs_in_the_current_folder_must_be_moved_first(tmp_path: Path) -> None:
    shop = Application(tmp_path / "lib")
    shop.run("-c", ENQUEUE, cwd=tmp_path, POSTROOM_BROKER=f"sqlite:///{tmp_path}/postroom.db")
    move = command_in(shop.run(*WORKER, cwd=tmp_path, fails=True))
    assert command_in(shop.run("-c", ENQUEUE, cwd=tmp_path, fails=True)) == move
    shop.run("-m", *move, "--app", "shop.jobs", cwd=tmp_path)
    assert shop.run(*WORKER, cwd=tmp_path).count("noted it") == 1


def test_the_file_of_another_project_is_no_obstacle(tmp_path: Path) -> None:
    shop = Application(tmp_path / "lib")
    (tmp_path / "other.py").write_text("import postroom; postroom.queue_json_publish(postroom.Queue('others'), {})")
    shop.run("other.py", cwd=tmp_path)
    shop.run("-c", ENQUEUE, cwd=tmp_path)
    assert brokers_in(tmp_path) == ["lib/postroom.db", "postroom.db"]


@pytest.mark.slow
def test_a_django_project_without_base_dir_keeps_its_file_in_its_own_folder(tmp_path: Path) -> None:
    shop = Application(tmp_path / "site")
    shop.env["DJANGO_SETTINGS_MODULE"] = "settings"
    (shop.source / "settings.py").write_text(SETTINGS)
    enqueue = ("-c", f"import django; django.setup(); {ENQUEUE}")
    shop.run(*enqueue, cwd=shop.source, POSTROOM_BROKER=f"sqlite:///{tmp_path}/postroom.db")
    move = command_in(shop.run(*enqueue, cwd=shop.source, fails=True))
    shop.run("-m", "django", *move, cwd=shop.source)
    shop.run(*enqueue, cwd=tmp_path)
    output = shop.run("-m", "django", "postroom", "worker", "--until-empty", cwd=shop.source)
    assert output.count("noted it") == 2
    assert brokers_in(tmp_path) == ["postroom.db", "site/postroom.db"]
