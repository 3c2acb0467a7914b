"""Generated tests try a bounded number of cases. With ``POSTROOM_TEST_LONG=1`` they try many more."""

import os

IS_LONG = bool(os.environ.get("POSTROOM_TEST_LONG"))


def size(usual: int, long: int) -> int:
    """Returns the number of cases to try: ``long`` in a long run, and ``usual`` otherwise."""
    return long if IS_LONG else usual
