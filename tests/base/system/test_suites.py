"""No suite reaches the application's broker, under any runner, unless its own configuration names it."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.medium

JOBS = """
from postroom import job

@job
def note(word: str) -> None:
    pass
"""
SHOP = 'import postroom; postroom.configure(broker="sqlite:///real.db")' + JOBS
SETTINGS = """
SECRET_KEY = "x"
INSTALLED_APPS = ["postroom.django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}}
"""
IMPORTS = """
import os, sqlite3, subprocess, sys, unittest
from postroom.errors import SettingsError

def refused():
    return unittest.TestCase().assertRaisesRegex(SettingsError, "real broker, sqlite:///.*real.db")
"""
PYTEST = "pytest -p postroom.testing.plugin"


def run_suite(folder: Path, command: str, tests: str, shop: str = SHOP, **variables: str) -> None:
    """Runs a suite that must pass."""
    for name, text in {"shop.py": shop, "settings.py": SETTINGS, "test_shop.py": IMPORTS + tests}.items():
        (folder / name).write_text(text)
    env = {name: value for name, value in os.environ.items() if not name.startswith(("POSTROOM", "PYTEST", "DJANGO"))}
    env |= {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "POSTROOM_PUBLISH_TIMEOUT": "30", **variables}
    words = [sys.executable, "-m", *command.split()]
    result = subprocess.run(words, cwd=folder, env=env, capture_output=True, text=True, check=False, timeout=120)
    output = result.stdout + result.stderr
    assert result.returncode == 0, output
    assert " passed" in output or ("\nOK" in output and "Ran 0" not in output), output


PLAIN = """
from concurrent.futures import ThreadPoolExecutor
from shop import note

with refused():
    note.enqueue("import")

class TestShop(unittest.TestCase):
    def test_enqueue(self):
        with refused():
            note.enqueue("test")
        with refused(), ThreadPoolExecutor() as threads:
            threads.submit(note.enqueue, "thread").result()

    def test_child(self):
        child = subprocess.run([sys.executable, "-c", "import shop; shop.note.enqueue('child')"], capture_output=True)
        assert b"real broker" in child.stderr

    def test_outbox(self):
        connection = sqlite3.connect(":memory:")
        connection.execute("BEGIN")
        with refused():
            note.with_options(connection=connection).enqueue("outbox")
        connection.close()
"""


@pytest.mark.parametrize("command", [PYTEST, "pytest", "unittest", "pytest -p xdist.plugin -n 1"])
def test_the_real_broker_is_refused(tmp_path: Path, command: str) -> None:
    run_suite(tmp_path, command, PLAIN)
    assert not (tmp_path / "real.db").exists()


def test_a_suite_that_never_imports_the_application_starts_no_real_worker(tmp_path: Path) -> None:
    tests = """
def test_it():
    command = [sys.executable, "-m", "postroom", "worker", "--app", "shop", "--until-empty"]
    worker = subprocess.run(command, capture_output=True)
    assert b"real broker" in worker.stderr
"""
    run_suite(tmp_path, PYTEST, tests, JOBS, POSTROOM_BROKER=f"sqlite:///{tmp_path}/real.db")
    assert not (tmp_path / "real.db").exists()


DJANGO = """
from django.test import TestCase, TransactionTestCase
from postroom.django.models import Outbox
from shop import note

class TestInTransaction(TestCase):
    def test_it(self):
        with refused():
            note.enqueue("outbox")
        assert not Outbox.objects.exists()

class TestWithoutTransaction(TransactionTestCase):
    def test_it(self):
        with refused():
            note.enqueue("test")
"""


@pytest.mark.parametrize("command", ["django test", "django test --parallel=2", f"{PYTEST} -p pytest_django.plugin"])
def test_the_variable_of_production_does_not_open_the_broker_to_django(tmp_path: Path, command: str) -> None:
    variables = {"DJANGO_SETTINGS_MODULE": "settings", "POSTROOM_BROKER": "sqlite:///real.db"}
    run_suite(tmp_path, command, DJANGO, JOBS, **variables)
    assert not (tmp_path / "real.db").exists()


ENQUEUES = """
from shop import note

def test_it():
    note.enqueue("test")
"""


def test_a_conftest_may_configure_a_broker(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text('import postroom, shop; postroom.configure(broker="sqlite:///own.db")')
    run_suite(tmp_path, PYTEST, ENQUEUES)
    assert [file.name for file in tmp_path.glob("*.db")] == ["own.db"]


@pytest.mark.parametrize("allowed", ["sqlite:///real.db", "sqlite:///{folder}/*"])
def test_a_suite_may_allow_a_broker(tmp_path: Path, allowed: str) -> None:
    run_suite(tmp_path, PYTEST, ENQUEUES, POSTROOM_TEST_ALLOWED_BROKER=allowed.format(folder=tmp_path))
    assert (tmp_path / "real.db").exists()


def test_allowing_one_broker_opens_no_other(tmp_path: Path) -> None:
    run_suite(tmp_path, PYTEST, PLAIN, POSTROOM_TEST_ALLOWED_BROKER="sqlite:///own.db")
