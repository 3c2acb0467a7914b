"""The short forms of the soaks of live events and the processors, with SQLite as the broker."""

import pytest

from tests.soaks.short_forms import OF_PROCESSORS, assert_soak_passes

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("case", OF_PROCESSORS)
def test_the_short_form_holds(case):
    assert_soak_passes(case, "sqlite")


def test_hostile_markdown_runs_no_script(chromium_installed):
    assert_soak_passes("markdown-hostile")


@pytest.mark.mariadb
def test_activity_is_counted_in_mariadb(mariadb_installed):
    assert_soak_passes("activity", "sqlite", database="mariadb")
