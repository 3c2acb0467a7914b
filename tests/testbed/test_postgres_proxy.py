"""Tests the proxy that counts round trips and commits."""

import time

import psycopg
import pytest

from testbed.postgres_proxy import PostgresProxy

pytestmark = pytest.mark.postgres


@pytest.mark.medium
def test_round_trips_and_commits_are_recorded(postgres_server):
    with (
        PostgresProxy(postgres_server.port) as proxy,
        psycopg.connect(proxy.through(postgres_server.address("postgres")), autocommit=True) as connection,
    ):
        connection.execute("CREATE TEMPORARY TABLE t (n int)")
        proxy.take()
        connection.execute("INSERT INTO t VALUES (%s)", [1], prepare=True)
        connection.execute("DELETE FROM t WHERE false")
        for rollback in (True, False):
            with connection.transaction(force_rollback=rollback):
                connection.execute("WITH d AS (DELETE FROM t) SELECT")
        with pytest.raises(psycopg.DataError):
            connection.execute("INSERT INTO t VALUES (1 / %s)", [0])
        trips = [trip for trip in proxy.take() if trip.statements != ["DEALLOCATE ALL"]]
    assert [(*trip.statements, trip.commits, trip.writes) for trip in trips] == [
        (0, 0),
        ("INSERT INTO t VALUES ($1)", 1, 1),
        ("DELETE FROM t WHERE false", 1, 0),
        ("BEGIN", 0, 0),
        ("WITH d AS (DELETE FROM t) SELECT", 0, 0),
        ("ROLLBACK", 0, 0),
        ("BEGIN", 0, 0),
        ("WITH d AS (DELETE FROM t) SELECT", 0, 0),
        ("COMMIT", 1, 1),
        ("INSERT INTO t VALUES (1 / $1)", 0, 0),
    ]


@pytest.mark.medium
def test_answers_are_delayed(postgres_server):
    with (
        PostgresProxy(postgres_server.port, latency=0.05, record=False) as proxy,
        psycopg.connect(proxy.through(postgres_server.address("postgres")), autocommit=True) as connection,
    ):
        began = time.monotonic()
        connection.execute("SELECT")
        assert time.monotonic() - began >= 0.05
