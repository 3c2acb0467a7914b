"""A session keeps its plans, however much the table of controls grows after they were made."""

import psycopg
import pytest

from postroom.brokers.postgresql.control_statements import CONTROL_STATEMENTS


@pytest.mark.medium
def test_a_plan_for_an_empty_table_finds_a_key_by_the_index(site, broker):
    assert broker.controls.queues() == []
    with psycopg.connect(site.url, autocommit=True) as connection:
        connection.execute("VACUUM ANALYZE postroom.controls")
        connection.execute("SET enable_seqscan = off; SET plan_cache_mode = force_generic_plan")
        connection.execute(f"PREPARE of_keys AS {CONTROL_STATEMENTS.of_keys}")
        plan = [line for (line,) in connection.execute("EXPLAIN EXECUTE of_keys('q', '{37}')")]
    assert any("Index Cond" in line and "key =" in line for line in plan), plan
