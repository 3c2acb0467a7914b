"""``--quick`` skips exactly the tests that start a process, and without it nothing is skipped."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

TESTS = """
import contextlib, os, subprocess, sys, pytest

def fork():
    os.waitpid(os.fork() or os._exit(0), 0)

@pytest.fixture(scope="module")
def server():
    subprocess.run(["true"])

def test_popen(): subprocess.run(["true"])
def test_fork(): fork()
def test_fixture(server): pass
def test_same_fixture(server): pass

def test_cleanup():
    with contextlib.ExitStack() as stack:
        stack.callback(lambda: process.wait())
        process = subprocess.Popen(["true"])

def test_failure(): assert False
def test_plain(): pass
def test_simulation(): eval("fork()", {"__name__": "testbed.simulation.rounds", "fork": fork})
"""


@pytest.mark.parametrize(("options", "with_process"), [(["--quick"], "SKIPPED"), ([], "PASSED")])
def test_outcomes(tmp_path: Path, options: list[str], with_process: str) -> None:
    (tmp_path / "test_it.py").write_text(TESTS)
    (tmp_path / "conftest.py").write_text(Path(__file__).with_name("quick.py").read_text())
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-v", *options]
    output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True).stdout
    assert dict(re.findall(r"^test_it.py::test_(\w+) (\w+)", output, re.MULTILINE)) == {
        **dict.fromkeys(["popen", "fork", "fixture", "same_fixture", "cleanup"], with_process),
        "failure": "FAILED",
        "plain": "PASSED",
        "simulation": "PASSED",
    }, output
