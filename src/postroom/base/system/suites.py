"""Recognizes a test run under any runner, and says which brokers its tests may use.

The call stack decides. Runners import the application before any plugin or test environment is set up, and unittest
has neither.
"""

import os
import re
import sys
from traceback import walk_stack
from types import FrameType
from typing import Final

from .libraries import imported
from .windows import register_at_fork

ALLOWED_BROKER: Final = "POSTROOM_TEST_ALLOWED_BROKER"
"""The variable in which a suite names the broker that it uses on purpose."""
REAL_BROKER: Final = "POSTROOM_TEST_REAL_BROKER"
"""The variable in which a test run tells its child processes the location of the broker that it must not use."""

_CALLING_MODULES: Final = ("unittest.case", "unittest.suite", "_pytest.runner")
_RUNNER_MODULES: Final = (
    *_CALLING_MODULES,
    "unittest.loader",
    "_pytest.config",
    "_pytest.main",
    "django.test.runner",
)
_TEST_FILE: Final = re.compile(r"(conftest|tests|test_.*|.*_test)\.py")

_inherited_frames: set[FrameType] = set()
_has_seen_runner = False


def is_test_run() -> bool:
    """Returns whether a runner is loading or running tests in this process, or was at an earlier call. A test's
    threads and exit handlers may still be publishing when the runner has returned."""
    global _has_seen_runner
    _has_seen_runner = _has_seen_runner or in_test_environment() or any(map(_is_of_runner, _frames()))
    return _has_seen_runner


def in_test_environment() -> bool:
    """Returns whether this process is between Django's ``setup_test_environment`` and its teardown."""
    return hasattr(getattr(imported("django.test.utils"), "_TestState", None), "saved_data")


def is_running_tests() -> bool:
    """Returns whether a runner has called a test or a fixture in this very process. That is true in the processes of
    ``manage.py test --parallel``, but not in one that a test has forked."""
    return any(_module_of(frame) in _CALLING_MODULES for frame in _frames() - _inherited_frames)


def is_creating_test_database() -> bool:
    """Returns whether Django is running the migrations of a test database."""
    return any(_module_of(frame) == "django.db.backends.base.creation" for frame in _frames())


def is_test_file(path: str) -> bool:
    """Returns whether the file has a name that test runners look for."""
    return _TEST_FILE.fullmatch(os.path.basename(path)) is not None  # noqa: PTH119


def refusal(location: str) -> str:
    """Returns the error for a test that would use the broker at ``location``."""
    return (
        f"this test would use the application's real broker, {location}. Give it queues in memory with the fixture "
        "postroom (for all tests: `usefixtures = postroom` in pytest.ini) or with PostroomMixin. For code that runs "
        "at import time, set POSTROOM_BROKER=memory://. If this broker is only for tests, name it in the variable "
        f"{ALLOWED_BROKER}"
    )


def _is_of_runner(frame: FrameType) -> bool:
    if _module_of(frame) == "django.core.management":  # It sets up the apps before it loads the command.
        return frame.f_locals.get("subcommand") == "test"
    return _module_of(frame) in _RUNNER_MODULES and imported(_module_of(frame)) is not None


def _frames() -> set[FrameType]:
    """Returns the frames of all threads."""
    return {frame for innermost in sys._current_frames().values() for frame, _ in walk_stack(innermost)}


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _note_inherited_frames() -> None:
    _inherited_frames.update(
        frame for frame, _ in walk_stack(sys._getframe()) if _module_of(frame) in _CALLING_MODULES
    )


register_at_fork(after_in_child=_note_inherited_frames)
