"""Whole suites of a Django project stay off its real broker and database, under each runner."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.medium

SETTINGS = """
SECRET_KEY = "x"
INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.auth", "postroom.django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}}
POSTROOM = {"BROKER": "sqlite:///real.db"}
"""
DJANGO = "django test"
EAGER_RUNNER = "django test --testrunner=postroom.testing.django.EagerRunner"
PYTEST = "pytest -p pytest_django.plugin -p postroom.testing.plugin"


def run_suite(folder: Path, tests: str, command: str) -> None:
    """Runs a suite that must pass."""
    (folder / "settings.py").write_text(SETTINGS)
    (folder / "test_shop.py").write_text(tests)
    env = {name: value for name, value in os.environ.items() if not name.startswith(("POSTROOM", "PYTEST"))}
    env |= {"DJANGO_SETTINGS_MODULE": "settings", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    words = [sys.executable, "-m", *command.split()]
    result = subprocess.run(words, cwd=folder, env=env, capture_output=True, text=True, check=False, timeout=120)
    output = result.stdout + result.stderr
    assert result.returncode == 0, output
    assert " passed" in output or "\nOK" in output, output
    assert not (folder / "real.db").exists()


COMMANDS = """
import os
from concurrent.futures import ThreadPoolExecutor
from django.core.management import CommandError, call_command
from django.test import SimpleTestCase

def check_commands():
    for words in ("postroom worker", "process_queue --all", "postroom process_queue --all", "postroom run"):
        with SimpleTestCase().assertRaisesMessage(CommandError, "drain()"):
            call_command(*words.split())

class TestOwnProcess(SimpleTestCase):
    @classmethod
    def setUpClass(cls):
        check_commands()

    def test_it(self):
        check_commands()
        with ThreadPoolExecutor() as threads:
            threads.submit(check_commands).result()

class TestChild(SimpleTestCase):
    def test_it(self):
        pid = os.fork()
        if pid == 0:
            try:
                call_command("postroom", "worker", "--help")
            finally:
                os._exit(1)
        assert os.waitpid(pid, 0) == (pid, 0)
"""


@pytest.mark.parametrize("command", [DJANGO, f"{DJANGO} --parallel=2", PYTEST])
def test_a_worker_may_replace_a_tests_child_but_not_the_test(tmp_path: Path, command: str) -> None:
    run_suite(tmp_path, COMMANDS, command)


CLASSES = """
from django.contrib.auth.models import Group
from django.db import transaction
from django.test import TestCase
from postroom import job
from postroom.testing import PostroomMixin

calls = []

@job
def note(word: str) -> None:
    calls.append(word)

@job
def create(name: str) -> None:
    Group.objects.create(name=name)

def names():
    return list(Group.objects.order_by("pk").values_list("name", flat=True))

def setUpModule():
    if Base is TestCase:
        note.enqueue("module")
        assert calls.pop() == "module"

class EagerBase(PostroomMixin, TestCase):
    eager = True

Base = BASE

class TestEager(Base):
    @classmethod
    def setUpClass(cls):
        note.enqueue("class")
        assert calls.pop() == "class"
        super().setUpClass()

    @classmethod
    def setUpTestData(cls):
        create.enqueue("plain")
        with transaction.atomic():
            create.enqueue("atomic")
            assert names() == ["plain"]
        with transaction.atomic():
            create.enqueue("rolled back")
            transaction.set_rollback(True)
        with cls.captureOnCommitCallbacks(execute=True):
            transaction.on_commit(lambda: create.enqueue("callback"))
        with TestCase().assertRaises(ZeroDivisionError):
            transaction.on_commit(lambda: 1 / 0)
        with TestCase().assertLogs("postroom", "ERROR"):
            transaction.on_commit(lambda: 1 / 0, robust=True)

    def test_first(self):
        create.enqueue("test")
        assert names() == ["plain", "atomic", "callback", "test"]

    test_second = test_first

class TestLazy(PostroomMixin, TestCase):
    eager = False

    @classmethod
    def setUpTestData(cls):
        create.enqueue("class")

    def test_first(self):
        assert self.drain().done == 0
        assert names() == calls == []
        note.enqueue("never drained")

    test_second = test_first
"""


@pytest.mark.parametrize(
    ("command", "base"),
    [
        (EAGER_RUNNER, "TestCase"),
        (f"{EAGER_RUNNER} --parallel=2", "TestCase"),
        (f"{PYTEST} -o postroom_eager=true", "TestCase"),
        (DJANGO, "EagerBase"),
        (PYTEST, "EagerBase"),
    ],
)
def test_an_eager_suite_runs_the_jobs_of_its_classes(tmp_path: Path, command: str, base: str) -> None:
    run_suite(tmp_path, CLASSES.replace("BASE", base), command)
