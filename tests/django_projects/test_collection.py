"""The tests of the Django projects are part of ``make test``, and each reports its own result."""

import ast
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.tiers import TIERS

from .projects import CHAT, ROOT, environment


def run_pytest(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", *arguments]
    return subprocess.run(command, cwd=folder, env=environment(), capture_output=True, text=True)


def ids_of_all_tests(config: pytest.Config) -> str:
    """Returns one on each line. Only a run that was limited to some files has to collect again."""
    limited = any(config.getoption(name, None) for name in ("ignore", "ignore_glob", "lf"))
    if config.args == config.getini("testpaths") and not limited:
        return "\n".join(config.stash[TIERS])
    result = run_pytest(ROOT, "--collect-only", "--verbosity=-1")
    assert result.returncode == 0, result.stdout
    return result.stdout


@pytest.mark.slow
def test_every_test_function_in_the_repository_is_collected(pytestconfig: pytest.Config) -> None:
    ids = ids_of_all_tests(pytestconfig).replace(
        "tests/examples/test_chat_project.py::test_chat::", "examples/chat/tests/"
    )
    collected = set(re.findall(r"^(\S+?\.py)::(?:\w+::)*(\w+)(?:\[|$)", ids, re.MULTILINE))
    written = {
        (str(file.relative_to(ROOT)), name)
        for folder in (ROOT / "tests", CHAT.folder)
        for file in folder.rglob("*.py")
        for name in names_of_tests(ast.parse(file.read_text("utf-8")))
    }
    assert len(written) > 1000
    # The conformance suite of databases is collected in each module that imports it.
    suite = "tests/core/runtime/database_conformance.py"
    collected |= {(suite, name) for file, name in collected if file.endswith("_conformance.py")}
    # tests/celery/test_transactions.py runs each of these files in a process of its own.
    apart = {(file, name) for file, name in written if file.startswith("tests/celery/transactions_")}
    assert written - collected - apart == set()


def names_of_tests(scope: ast.Module | ast.ClassDef) -> list[str]:
    names = []
    for node in scope.body:
        if isinstance(node, ast.ClassDef):
            names += names_of_tests(node)
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name.startswith("test_"):
            names.append(node.name)
    return names


CHECKS = """
import os, pytest, unittest

@pytest.fixture
def fails_afterwards():
    yield
    raise ValueError("in the teardown")

@pytest.mark.parametrize("number", [1, 2])
def test_number(number):
    print("the output of", number)
    assert number == 1

def test_teardown(fails_afterwards): pass
def test_skipped(): pytest.skip("for a reason")
def test_dies(): os._exit(1)

class InClass(unittest.TestCase):
    def test_after_the_death(self): pass
    def test_subtests(self):
        with self.subTest():
            self.fail("in a subtest")

@pytest.mark.slow
def test_long(): assert False
"""


@pytest.mark.slow
def test_each_test_reports_its_own_result(tmp_path: Path) -> None:
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    others = shutil.ignore_patterns("check_*.py", "__pycache__")
    for folder in ("soaks", "testbed", "tests"):
        shutil.copytree(ROOT / folder, tmp_path / folder, ignore=others)
    checks = "tests/django/project/checks"
    (tmp_path / checks / "check_it.py").write_text(CHECKS)
    (tmp_path / checks / "check_broken.py").write_text("import nothing_of_that_name")

    result = run_pytest(tmp_path, checks, "-rA", "-m", "not slow", "--continue-on-collection-errors")
    assert set(re.findall(rf"^([A-Z]+) {checks}/(\S+)", result.stdout, re.MULTILINE)) == {
        ("ERROR", "check_broken.py"),
        ("PASSED", "check_it.py::test_number[1]"),
        ("FAILED", "check_it.py::test_number[2]"),
        ("FAILED", "check_it.py::test_teardown"),
        ("FAILED", "check_it.py::test_dies"),
        ("PASSED", "check_it.py::InClass::test_after_the_death"),
        ("FAILED", "check_it.py::InClass::test_subtests"),
    }, result.stdout + result.stderr
    for text in ("assert 2 == 1", "the output of 2", "in the teardown", "for a reason", "nothing_of_that_name"):
        assert text in result.stdout

    one = run_pytest(tmp_path, f"{checks}/check_it.py::test_number[1]")
    assert one.stdout.splitlines()[-1].startswith("1 passed in "), one.stdout
