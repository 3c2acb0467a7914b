"""Copies of the broker's file, as people make them for a backup or for staging."""

import sqlite3
import time
from contextlib import closing

import pytest

from postroom.base.policy.controls import Setting, new_controls
from postroom.brokers.connect import connect
from tests.brokers.conformance.sample_rules import TWO_EACH
from tests.brokers.conformance.site import messages


@pytest.mark.parametrize("keeps_rows", [True, False])
def test_a_copy_from_vacuum_into_is_usable(keeps_rows, tmp_path):
    with closing(connect(f"sqlite:///{tmp_path}/original.db")) as original:
        original.publish("q", messages(2), 0, 30)
        original.controls.change(new_controls("q", TWO_EACH, "a", {Setting.LIMIT: 7}, time.time()))
    with closing(sqlite3.connect(tmp_path / "original.db")) as connection:
        connection.execute("VACUUM INTO ?", (str(tmp_path / "copy.db"),))
    if not keeps_rows:
        with closing(sqlite3.connect(tmp_path / "copy.db", isolation_level=None)) as connection:
            for (table,) in connection.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall():
                connection.execute(f"DELETE FROM {table}")

    with closing(connect(f"sqlite:///{tmp_path}/copy.db")) as copy:
        assert [finding for finding in copy.diagnose() if finding.level == "problem"] == []
        copy.publish("q", messages(1), 0, 30)
        assert copy.figures("q").ready == (3 if keeps_rows else 1)
        assert [control.value for control in copy.controls.of_queue("q", 9)] == ([7] if keeps_rows else [])
