"""The version of Postroom. The build reads it from here for the package's metadata."""

from typing import Final

VERSION: Final = "0.12.0"
