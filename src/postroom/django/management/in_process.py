"""Runs a verb within this process, which may go on: a test or a view that uses ``call_command``, for example."""

import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from typing import Any

from postroom.extend import current


@contextmanager
def in_process_verb(options: Mapping[str, Any]) -> Iterator[None]:
    """Redirects a verb's output to the ``stdout`` and ``stderr`` of a Django command's ``options``, if they are
    given. Undoes the verb's ``--app`` and ``--broker`` afterwards."""
    out = options.get("stdout") or sys.stdout
    err = options.get("stderr") or sys.stderr
    with redirect_stdout(out), redirect_stderr(err):
        try:
            yield
        finally:
            current().configuration.override({"app": None, "broker": None})
