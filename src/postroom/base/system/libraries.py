"""Tells the files of Python and of installed libraries from those of the application."""

import os
from pathlib import Path
from typing import Final

_LIBRARY: Final = str(Path(os.__file__).parent)


def is_library(path: str) -> bool:
    """Returns whether this file or folder belongs to Python or to an installed library."""
    return path.startswith(_LIBRARY) or "-packages" in path  # site-packages, dist-packages
