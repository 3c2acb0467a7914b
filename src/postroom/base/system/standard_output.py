"""Keeps what an application prints out of a command's output, which other programs read."""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def stdout_to_stderr() -> Iterator[None]:
    """Sends to stderr what the block prints, and what is still in the buffer of ``sys.stdout``.

    It redirects the descriptor, so a logging handler that the block gives ``sys.stdout`` writes there afterwards."""
    stream = sys.stdout
    try:
        descriptor = stream.fileno()
        error_descriptor = sys.stderr.fileno()
    except AttributeError, OSError, ValueError:  # The streams are not files, as under ``call_command``.
        yield
        return
    original = os.dup(descriptor)
    os.dup2(error_descriptor, descriptor)
    try:
        yield
    finally:
        try:
            stream.flush()
        finally:
            os.dup2(original, descriptor)
            os.close(original)
