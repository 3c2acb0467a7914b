"""Tells whether this process is running a test or a fixture, of unittest or of pytest.

Django's test environment does not tell that. A process that a test forks to start a worker inherits it, just as the
processes of ``manage.py test --parallel`` do. Only the latter call the runner again, so the call stack decides.
"""

import sys
from traceback import walk_stack
from types import FrameType
from typing import Final

from postroom.base.system.windows import register_at_fork

RUNNER_MODULES: Final = ("unittest.case", "unittest.suite", "_pytest.runner")

_inherited_frames: set[FrameType] = set()


def is_running_tests() -> bool:
    """Returns whether any thread is inside a call of a test runner that began in this process."""
    return any(_runner_frames(frame) - _inherited_frames for frame in sys._current_frames().values())


def _runner_frames(innermost: FrameType) -> set[FrameType]:
    return {frame for frame, _ in walk_stack(innermost) if frame.f_globals.get("__name__") in RUNNER_MODULES}


def _note_inherited_frames() -> None:
    _inherited_frames.update(_runner_frames(sys._getframe()))


register_at_fork(after_in_child=_note_inherited_frames)
