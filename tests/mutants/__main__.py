"""``python -m tests.mutants [NAME …] [--tests ARGUMENT …]``: applies each mutant to a copy of the project, and runs
the test that must catch it. It ends with a line of JSON, and with status 1 unless all were caught."""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from . import ROOT, Mutant, load

CAUGHT = "caught"
ERROR = re.compile(r"E  |[\w.]*(Error|Expired)\b")
"""Matches a line that describes the failure. That of a simulated test is a plain traceback."""
GAVE_UP = re.compile(r"AssertionError: not .*within [\d.]+ s|Timeout(Error|Expired)\b|Failed: Timeout")
STALE = re.compile(r"\b(NameError|ImportError|ModuleNotFoundError)\b|has no attribute|unexpected keyword argument")
"""Matches the errors of a mutant that uses a name which has changed. Any test would fail on it."""


def main() -> int:
    mutants = {mutant.name: mutant for mutant in load()}
    parser = argparse.ArgumentParser(prog="python -m tests.mutants", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="the mutants; all by default")
    parser.add_argument("--tests", nargs=argparse.REMAINDER, help="arguments of pytest, in the place of caught_by")
    args = parser.parse_args()
    if unknown_names := set(args.names) - mutants.keys():
        parser.error(f"there is no mutant {min(unknown_names)}; choose from {', '.join(mutants)}")
    try:
        for name in args.names or mutants:
            mutants[name].sources()
    except ValueError as error:
        sys.exit(str(error))
    verdicts = {}
    with tempfile.TemporaryDirectory(prefix="postroom-mutants-") as folder:
        copy = Path(shutil.copytree(ROOT, Path(folder, "project"), ignore=shutil.ignore_patterns(".*")))
        tests = {name: args.tests or [mutants[name].caught_by] for name in args.names or mutants}
        result = _run_pytest(copy, args.tests or [test_id for (test_id,) in tests.values()])
        if result.returncode:
            sys.exit(f"{result.stdout}{result.stderr}These tests must pass without a mutant, or they prove nothing.")
        for name, pytest_arguments in tests.items():
            verdicts[name], evidence = _test_mutant(mutants[name], copy, pytest_arguments)
            print(f"{name}: {verdicts[name]}\n{evidence}", file=sys.stderr, flush=True)
    uncaught_verdicts = {name: verdict for name, verdict in verdicts.items() if verdict != CAUGHT}
    print(
        json.dumps(
            {
                "mutants": len(verdicts),
                "caught": len(verdicts) - len(uncaught_verdicts),
                "not_caught": uncaught_verdicts,
            }
        )
    )
    return int(bool(uncaught_verdicts))


def _test_mutant(mutant: Mutant, copy: Path, tests: list[str]) -> tuple[str, str]:
    """Returns the verdict, and the lines in which pytest says what has failed."""
    mutated_sources = mutant.sources(copy)
    originals = {path: path.read_text() for path in mutated_sources}
    for path, text in mutated_sources.items():
        path.write_text(text)
    try:
        result = _run_pytest(copy, tests)
    finally:
        for path, text in originals.items():
            path.write_text(text)
    lines = result.stdout.splitlines()
    failures = [line for line in lines if line.startswith("FAILED ")]
    errors = [line for line in lines if ERROR.match(line)]
    evidence = "\n".join(f"    {line[:200]}" for line in [*failures, *errors[:2]] or lines[-1:])
    if result.returncode == 0:
        return "survived", evidence
    if not failures:
        return "its tests could not run", evidence + result.stderr
    if any(map(STALE.search, errors)):
        return "it uses a name that does not exist", evidence
    if any(map(GAVE_UP.search, errors)):
        return "only a wait gave up", evidence
    return CAUGHT, evidence


def _run_pytest(copy: Path, tests: list[str]) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "pytest", "-x", "--tier=short", "--tb=short", "--show-capture=no", *tests],
        cwd=copy,
        env=os.environ | {"PYTHONPATH": str(copy / "src"), "CI": "true"},
        capture_output=True,
        text=True,
    )


if __name__ == "__main__":
    sys.exit(main())
