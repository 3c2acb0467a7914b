"""mypy and pyright refuse exactly the lines of tests/typing that are marked ``# refused``."""

import json
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path

import pytest

from testbed.waiting import TIMEOUT

ROOT = Path(__file__).parent.parent
SAMPLES = sorted((ROOT / "tests" / "typing").glob("*.py"))
Refusals = dict[str, set[int]]
"""The lines that are refused, by the file's name."""


@pytest.fixture(scope="module")
def refused_by_mypy() -> Refusals:
    """With what ``make check`` has cached."""
    output = _run("mypy", "--config-file", ROOT / "pyproject.toml", "-O", "json", *SAMPLES)
    errors = [each for each in map(json.loads, output.splitlines()) if each["severity"] == "error"]
    return _by_sample((ROOT / each["file"], each["line"]) for each in errors)


@pytest.fixture(scope="module")
def refused_by_pyright() -> Refusals:
    report = json.loads(_run("pyright", "--pythonpath", sys.executable, "--outputjson", *SAMPLES))
    errors = [each for each in report["generalDiagnostics"] if each["severity"] == "error"]
    return _by_sample((Path(each["file"]), each["range"]["start"]["line"] + 1) for each in errors)


@pytest.mark.slow
def test_mypy_refuses_the_marked_lines_only(refused_by_mypy: Refusals) -> None:
    for sample in SAMPLES:
        assert refused_by_mypy[sample.name] == _marked(sample), sample.name


@pytest.mark.slow
def test_pyright_refuses_the_marked_lines_only(refused_by_pyright: Refusals) -> None:
    for sample in SAMPLES:
        assert refused_by_pyright[sample.name] == _marked(sample), sample.name


def _by_sample(errors: Iterable[tuple[Path, int]]) -> Refusals:
    refused: Refusals = defaultdict(set)
    for file, line in errors:
        if file.parent == SAMPLES[0].parent:
            refused[file.name].add(line)
    return refused


def _run(*command: str | Path) -> str:
    done = subprocess.run(
        [sys.executable, "-m", *command], cwd=ROOT, capture_output=True, text=True, timeout=2 * TIMEOUT, check=False
    )
    assert done.returncode in (0, 1), done.stdout + done.stderr  # 2 and above: it could not check at all
    return done.stdout


def _marked(sample: Path) -> set[int]:
    lines = sample.read_text("utf-8").splitlines()
    return {number for number, line in enumerate(lines, start=1) if line.endswith("# refused")}
