"""Whole suites, whose fixtures and classes enqueue outside their tests."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

SHOP = """
from postroom import configure, job

configure(app="shop", broker="sqlite:///real.db")

@job
def note(word: str) -> None:
    if word == "bad":
        raise ValueError("a bad word")
    with open("notes", "a") as file:
        print(word, file=file)
"""
IMPORTS = """
import multiprocessing, subprocess, sys, unittest
import pytest
from postroom.testing import PostroomMixin
from shop import note
"""
EAGER = "postroom_eager = true"
IN_MEMORY = "usefixtures = postroom"
SCOPES = ("session", "package", "module", "class", "function")
PYTEST = ("pytest", "-p", "postroom.testing.plugin", "-W", "error")


def run_suite(folder: Path, tests: str, ini: str = "", command: tuple[str, ...] = PYTEST) -> str:
    """Runs a suite that must pass, and returns its output."""
    files = {"shop.py": SHOP, "test_shop.py": IMPORTS + tests, "pytest.ini": f"[pytest]\n{ini}", "notes": ""}
    for name, text in files.items():
        (folder / name).write_text(text)
    env = {name: value for name, value in os.environ.items() if not name.startswith(("POSTROOM", "PYTEST"))}
    env |= {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "POSTROOM_PUBLISH_TIMEOUT": "30"}
    result = subprocess.run(
        [sys.executable, "-m", *command], cwd=folder, env=env, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def notes(folder: Path) -> list[str]:
    return (folder / "notes").read_text().split()


FIXTURES = """
@pytest.fixture(scope="SCOPE", autouse=True)
def sync_SCOPE(request):
    note.enqueue("SCOPE")
    yield lambda: request.addfinalizer(lambda: note.enqueue("factory"))
    note.enqueue("SCOPE")

@pytest_asyncio.fixture(scope="SCOPE", loop_scope="SCOPE", autouse=True)
async def async_SCOPE():
    await note.aenqueue("SCOPE")
    yield
    await note.aenqueue("SCOPE")
"""


@pytest.mark.medium
@pytest.mark.parametrize("ini", [EAGER, IN_MEMORY])
def test_no_fixture_reaches_the_real_broker(tmp_path: Path, ini: str) -> None:
    tests = "import pytest_asyncio\n" + "".join(FIXTURES.replace("SCOPE", scope) for scope in SCOPES)
    tests += """
def test_it(postroom, sync_module):
    sync_module()
    assert postroom.published(note) == [{"word": "function"}] * 2
"""
    options = f"{ini}\nasyncio_default_fixture_loop_scope = function"
    output = run_suite(tmp_path, tests, options, (*PYTEST, "-p", "pytest_asyncio.plugin"))
    assert not (tmp_path / "real.db").exists()
    assert "warning" not in output
    expected = [*SCOPES * 4, "factory"] if ini == EAGER else []
    assert sorted(notes(tmp_path)) == sorted(expected)


@pytest.mark.slow
def test_a_wider_fixtures_job_runs_when_its_session_commits(tmp_path: Path) -> None:
    tests = """
from sqlalchemy import create_engine
from sqlalchemy.orm import Session

@pytest.fixture(scope="session")
def session():
    engine = create_engine("sqlite://")
    with Session(engine) as session:
        note.with_options(connection=session).enqueue("undone")
        session.rollback()
        note.with_options(connection=session).enqueue("fixture")
        session.commit()
        yield session
    engine.dispose()

def test_it(session):
    note.with_options(connection=session).enqueue("test")
    session.commit()
"""
    run_suite(tmp_path, tests, EAGER)
    assert notes(tmp_path) == ["fixture", "test"]


def test_a_modules_marker_covers_its_fixtures(tmp_path: Path) -> None:
    tests = """
pytestmark = pytest.mark.postroom_eager

@pytest.fixture(scope="module")
def user():
    with pytest.raises(ValueError, match="a bad word"):
        note.enqueue("bad")
    note.enqueue("setup")
    yield
    note.enqueue("teardown")

def test_it(user): pass
"""
    run_suite(tmp_path, tests)
    assert notes(tmp_path) == ["setup", "teardown"]


@pytest.mark.medium
@pytest.mark.parametrize("command", [PYTEST, ("unittest",)])
def test_the_mixin_covers_a_class_that_never_calls_super(tmp_path: Path, command: tuple[str, ...]) -> None:
    tests = """
class TestEager(PostroomMixin, unittest.TestCase):
    eager = True

    @classmethod
    def setUpClass(cls):
        note.enqueue("setup")
        cls.addClassCleanup(note.enqueue, "cleanup")

    @classmethod
    def tearDownClass(cls):
        note.enqueue("teardown")

    def test_it(self):
        assert self.drain().done == 0

class TestLazy(TestEager):
    eager = False
"""
    run_suite(tmp_path, tests, command=command)
    assert notes(tmp_path) == ["setup", "teardown", "cleanup"]
    assert not (tmp_path / "real.db").exists()


ALLOWED = 'import os\nos.environ["POSTROOM_TEST_ALLOWED_BROKER"] = "sqlite:///real.db"\n'
WORKER = '[sys.executable, "-m", "postroom", "worker", "--app", "shop", "--until-empty"]'


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ini", "opt_out"),
    [(EAGER, "pytestmark = pytest.mark.postroom_eager(False)"), (IN_MEMORY, "@pytest.fixture\ndef postroom(): pass")],
)
def test_a_module_that_opts_out_keeps_the_allowed_broker(tmp_path: Path, ini: str, opt_out: str) -> None:
    tests = f"""
{opt_out}

@pytest.fixture(scope="session")
def user():
    note.enqueue("fixture")

def test_it(user):
    note.enqueue("test")
    assert not Path("notes").read_text()
    subprocess.run({WORKER}, check=True)
"""
    run_suite(tmp_path, ALLOWED + "from pathlib import Path\n" + tests, ini)
    assert sorted(notes(tmp_path)) == ["fixture", "test"]


@pytest.mark.slow
def test_the_processes_of_a_wider_fixture_keep_the_allowed_broker(tmp_path: Path) -> None:
    tests = f"""
@pytest.fixture(scope="session")
def servers():
    server = multiprocessing.get_context("fork").Process(target=note.enqueue, args=["child"])
    server.start()
    server.join()
    subprocess.run({WORKER}, check=True)

def test_it(servers):
    assert b"drain()" in subprocess.run({WORKER}, capture_output=True).stderr
"""
    run_suite(tmp_path, ALLOWED + tests, IN_MEMORY)
    assert notes(tmp_path) == ["child"]
