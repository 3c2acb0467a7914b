"""Generated tests try a bounded number of cases. With ``POSTROOM_TEST_LONG=1`` they try many more."""

import os

IS_LONG = bool(os.environ.get("POSTROOM_TEST_LONG"))


def size(usual: int, long: int) -> int:
    return long if IS_LONG else usual
