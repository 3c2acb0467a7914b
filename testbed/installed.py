"""Skips the tests whose programs are not installed."""

import os
import shutil

import pytest

NOT_INSTALLED = "not installed: "
"""The prefix of such a skip's reason. The name of the Debian package follows it."""


def require(package: str, installed: bool) -> None:
    """Skips the test unless the package is installed. With CI=true the test fails instead, because CI has run
    ``make test-deps``."""
    if installed:
        return
    if os.environ.get("CI") == "true" and shutil.which("apt-get") is not None:
        pytest.fail(f"{package} is not installed: run `make test-deps`")
    pytest.skip(NOT_INSTALLED + package)


def require_program(program: str, package: str) -> None:
    require(package, shutil.which(program) is not None)
