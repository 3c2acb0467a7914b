"""Holds Postroom against Celery itself. The row ``beat`` is in ``celery_beat.py``.

The row ``suite`` runs Celery's own integration tests, ``test_tasks.py`` and ``test_canvas.py``, with PostgreSQL as
the only server.

It downloads the source distribution of the installed Celery, and runs these files unchanged against two
consumers. No test is run again, and no timeout is lengthened. ``soaks/apps/celery_suite`` replaces the fixture
that starts Celery's worker, and the Redis in which test tasks leave notes for the tests.

Held if at least 200 pass, and as large a share as 200 of 221. Each other test is listed with its reason.
"""

import json
import subprocess
import sys
import tarfile
from collections import Counter
from importlib.metadata import version
from pathlib import Path

from soaks import celery_beat
from testbed.result import Result, progress
from testbed.scene import PRODUCT, ROOT, Scene, executors_of, scene, until
from testbed.waiting import TIMEOUT

ROWS = ("suite", "beat")
FILES = ("t/integration/test_tasks.py", "t/integration/test_canvas.py")
SUITE = "soaks.apps.celery_suite"
LONGEST = 3600.0  # seconds for all tests


def run(short: bool = False, row: str | None = None) -> Result:
    result = Result("celery")
    result.note(release=version("celery"))
    if row in (None, "suite"):
        _run_suite(result, short=short)
    if row in (None, "beat"):
        celery_beat.compare(result, short=short)
    return result


def _run_suite(result: Result, *, short: bool) -> None:
    """The short form runs three tests."""
    with scene("postgresql") as here:
        source = _download(here)
        environment = {"PYTHONPATH": f"{PRODUCT}:{ROOT}:{source}", "POSTROOM_CELERY": f"{SUITE}.app:app"}
        command = "-m", "postroom", "worker", "--all", "--processes", "2"
        consumers = [here.start(*command, **environment) for _ in range(2)]
        if not until(lambda: all(executors_of(each.pid) for each in consumers), TIMEOUT):
            raise RuntimeError(here.log()[-4000:])
        selection = ["-k", "test_simple_chain or test_add_to_chord or test_ignore_result"] if short else []
        plugins = "-p", "pytest_timeout", "-p", "celery.contrib.pytest", "-p", f"{SUITE}.plugin"
        subprocess.run(
            [sys.executable, "-m", "pytest", "-q", "--tb=short", *plugins, *selection, *FILES],
            cwd=source,
            env=here.environment(**environment, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1", POSTROOM_TEST_ALLOWED_BROKER="*"),
            stdout=sys.stderr,
            timeout=LONGEST,
            check=False,
        )
        outcomes = _outcomes(here)
    counts = Counter(outcome for outcome, _ in outcomes.values())
    for test, (outcome, reason) in outcomes.items():
        if outcome != "passed":
            progress(f"{outcome}: {test}: {reason}")
    result.note(tests=len(outcomes), **counts)
    result.at_least("passed", counts["passed"], 3 if short else 200)
    result.at_least("share_passed", counts["passed"] / max(1, len(outcomes)), round(200 / 221, 4))


def _download(here: Scene) -> Path:
    """Returns a folder with Celery's tests and their configuration, but without Celery, which is installed."""
    pip = sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--no-binary", "celery"
    subprocess.run([*pip, "--dest", here.folder, f"celery=={version('celery')}"], check=True, timeout=600)
    (archive,) = here.folder.glob("celery-*.tar.gz")
    name = archive.name.removesuffix(".tar.gz")
    with tarfile.open(archive) as files:
        wanted = [each for each in files if each.name.startswith((f"{name}/t/", f"{name}/pyproject.toml"))]
        for member in wanted:
            if (content := files.extractfile(member)) is not None and ".." not in member.name:
                (path := here.folder / member.name).parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(content.read())
    return here.folder / name


def _outcomes(here: Scene) -> dict[str, tuple[str, str]]:
    """Returns each test's outcome and its reason. It has passed only if all its phases and subtests have."""
    outcomes: dict[str, tuple[str, str]] = {}
    for test, outcome, reason in map(json.loads, here.effects("outcomes")):
        if outcome == "failed" or outcomes.get(test, ("passed",))[0] == "passed":
            outcomes[test] = outcome, reason
    return outcomes
