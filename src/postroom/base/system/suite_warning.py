"""Warnings that never fail a suite."""

import warnings


def warn(message: str) -> None:
    """Issues a RuntimeWarning, which a filter can ignore. Under ``-W error`` it is shown instead of raised, because
    suites that passed with release 0.7 must still pass."""
    try:
        warnings.warn(message, RuntimeWarning, stacklevel=1)
    except RuntimeWarning as warning:
        warnings.showwarning(warning, RuntimeWarning, __file__, 0)
