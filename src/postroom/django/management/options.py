"""The options that Postroom's Django commands share."""

import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from typing import Any

from django.core.management.base import CommandParser

from postroom.extend import current


@contextmanager
def in_process_verb(options: Mapping[str, Any]) -> Iterator[None]:
    """Redirects a verb's output to the ``stdout`` and ``stderr`` of a Django command's ``options``, if they are
    given. Undoes its ``--app`` and ``--broker`` afterwards, because the process may go on, as in a test."""
    out = options.get("stdout") or sys.stdout
    err = options.get("stderr") or sys.stderr
    with redirect_stdout(out), redirect_stderr(err):
        try:
            yield
        finally:
            current().configuration.override({"app": None, "broker": None})


def add_skip_checks(parser: CommandParser) -> None:
    """Accepts ``--skip-checks``, which deployment scripts pass. Django adds it only to commands that run checks."""
    parser.add_argument("--skip-checks", action="store_true", help="has no effect: this command runs no checks")
