"""Fixtures for the tests that run the commands of the Django project in ``project``."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from postroom.base.databases.origin import IS_ORIGIN
from tests.django.sites import Site


@pytest.fixture(scope="session")
def migrated_file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Returns a migrated SQLite file for tests to copy, which is faster than migrating. Do not write to it."""
    site = Site(tmp_path_factory.mktemp("migrated"))
    site.manage("migrate", "-v0")
    path = site.data / "default.db"
    with closing(sqlite3.connect(path)) as database, database:  # Without an origin, its copies count as originals.
        database.execute(f"DELETE FROM postroom_results WHERE {IS_ORIGIN}")
    return path
