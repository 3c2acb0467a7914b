"""The record of what has happened to each task. All processes of one side append to it."""

import json
from pathlib import Path
from typing import NamedTuple

from testbed.apps.record import record
from testbed.written import whole_lines


class Fact(NamedTuple):
    """``what`` is the name of a signal or of a task's handler, or one of these:

    published          a message of the task was published
    run                its function has begun
    callback, errback  its link or its link_error has run
    stored             the result backend was given a final state
    state              what the result backend says at the end of the round
    """

    task: str
    what: str
    detail: str = ""

    @property
    def text(self) -> str:
        return f"{self.what} {self.detail}".strip()


def note(task: str, what: str, *details: object, file: str = "journal") -> None:
    """Records a fact. Of an exception it keeps only the type, because messages have process ids."""
    words = [type(each).__name__ if isinstance(each, BaseException | set) else str(each) for each in details]
    record(json.dumps([task, what, " ".join(words)]), file)


def read(folder: Path, file: str = "journal") -> list[Fact]:
    return [Fact(*json.loads(line)) for line in whole_lines(folder / file)]
