"""Replaces this process, which has imported the whole project, by a small one."""

import os
import site
import subprocess
import sys
import sysconfig
from collections.abc import Sequence
from itertools import chain, takewhile
from pathlib import Path
from typing import Final, NoReturn

from django.apps import apps
from django.core.management import CommandError, find_commands, load_command_class

from postroom.base.settings import DJANGO
from postroom.base.system.child_processes import PYTHONPATH_BEFORE, PYTHONPATH_END, python_command
from postroom.base.system.suites import is_running_tests
from postroom.base.system.windows import IS_WINDOWS, NEEDS_WSL
from postroom.django import manage

IMPORT_TIMEOUT: Final = 120.0  # seconds


def become_consumer_early() -> None:
    """Runs the command ``process_queue`` or ``postroom worker`` now, if it is what Django is being set up for, unless
    an app that precedes ours in INSTALLED_APPS overrides it. Otherwise this process would import all models, only to
    be replaced."""
    program, *words = manage.words() or [""]
    typed = words[:1]
    if words[:2] == ["postroom", "process_queue"]:
        del words[0]
    if words[:1] != ["process_queue"] and words[:2] != ["postroom", "worker"]:
        return
    earlier = (find_commands(f"{app.path}/management") for app in apps.app_configs.values())
    if typed[0] not in chain.from_iterable(earlier):
        load_command_class("postroom.django", words[0]).run_from_argv([program, *words])


def replace_process(verb: str, words: Sequence[str]) -> NoReturn:
    """Replaces this process by ``postroom VERB``, with the same environment, module path and flags of the
    interpreter. In the processes that it starts, which run ``manage.py`` again only to set up Django, raises
    SystemExit instead. Raises CommandError on Windows, and in a test."""
    if IS_WINDOWS:
        raise CommandError(NEEDS_WSL)
    if manage.repeats:
        raise SystemExit
    if is_running_tests():
        raise CommandError(
            f"a test cannot call `postroom {verb}`, which would replace its process and use the real database: "
            "run the test's jobs with drain() of PostroomMixin or of the fixture postroom"
        )
    manage.remember()
    # -P: the current folder is in PYTHONPATH if it belongs there.
    command = python_command("-P", "-m", "postroom", verb, "--app", DJANGO, *words)
    _export_module_path()
    print(end="", flush=True)  # also if it is closed
    print(end="", flush=True, file=sys.stderr)
    os.execv(sys.executable, command)  # noqa: S606


def _export_module_path() -> None:
    """Sets the variables that give a new process the folders of ``sys.path``, on the same side of Python's own."""
    standard_library = sysconfig.get_path("stdlib")
    first_entries = list(takewhile(lambda entry: entry != standard_library, sys.path))
    last_folders = project_path(sys.path[len(first_entries) :])
    os.environ.setdefault(PYTHONPATH_BEFORE, os.environ.get("PYTHONPATH", ""))
    os.environ["PYTHONPATH"] = os.pathsep.join(project_path(first_entries))
    os.environ[PYTHONPATH_END] = os.pathsep.join(last_folders)
    # Only PYTHONPATH takes effect early enough for a project that has appended the folder of Postroom itself.
    if any(map(Path(__file__).is_relative_to, last_folders)) and not _can_import_postroom():
        os.environ["PYTHONPATH"] = os.pathsep.join(project_path(sys.path))


def _can_import_postroom() -> bool:
    """Returns whether a new process finds Postroom, as it does through a ``.pth`` file."""
    command = python_command("-P", "-c", "import postroom")
    return subprocess.run(command, capture_output=True, timeout=IMPORT_TIMEOUT, check=False).returncode == 0


def project_path(entries: Sequence[str]) -> list[str]:
    """Returns those entries of ``sys.path`` that belong to the project. Python's own are left out: in PYTHONPATH they
    would break another Python that a worker starts."""
    paths = sysconfig.get_paths()
    python_paths = {paths[name] for name in ("stdlib", "platstdlib", "purelib", "platlib")}
    python_paths |= {f"{paths[name]}/lib-dynload" for name in ("stdlib", "platstdlib")}
    python_paths |= {*site.getsitepackages(), site.getusersitepackages()}
    return [
        os.path.abspath(entry)  # noqa: PTH100 - "" is the current folder
        for entry in entries
        if entry not in python_paths and not entry.endswith(".zip")
    ]
