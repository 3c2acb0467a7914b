"""Fixtures for the tests that run the commands of the Django project in ``project``."""

from pathlib import Path

import pytest

from tests.django.sites import Site


@pytest.fixture(scope="session")
def migrated_file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Returns a migrated SQLite file for tests to copy, which is faster than migrating. Do not write to it."""
    site = Site(tmp_path_factory.mktemp("migrated"))
    site.manage("migrate", "-v0")
    return site.data / "default.db"
