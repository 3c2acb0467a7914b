"""Counts the lines of Postroom that run. Unlike a time, this cost is the same on a busy machine."""

from pathlib import Path

import postroom


class ExecutedLines:
    """A trace function for ``sys.settrace`` that counts the lines executed in one folder of the package."""

    def __init__(self, folder):
        self.count = 0
        self._folder = str(Path(postroom.__file__).parent / folder)

    def __call__(self, frame, event, argument):
        return self._count if frame.f_code.co_filename.startswith(self._folder) else None

    def _count(self, frame, event, argument):
        self.count += 1
        return self._count
