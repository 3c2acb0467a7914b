"""Revocations in the application's transaction, if its PostgreSQL database is the broker."""

from collections.abc import Callable, Iterator
from pathlib import Path

import psycopg
import pytest

from postroom import configure
from postroom.core.runtime import runtime
from postroom.live import revoke
from testbed.postgres import Postgres
from testbed.waiting import eventually
from tests.brokers.conformance.site import new_queue
from tests.live.conftest import Server, token
from tests.live.http_status import status

pytestmark = pytest.mark.postgres


@pytest.fixture
def broker_url(postgres_server: Postgres, tmp_path: Path) -> Iterator[str]:
    postgres_server.create(database := new_queue())
    configure(broker=postgres_server.address(database))
    yield runtime.settings().broker
    runtime.current().configuration.use({}, tmp_path, "test")
    postgres_server.drop(database)


@pytest.mark.slow
@pytest.mark.parametrize("running", [True, False])
def test_a_token_from_before_the_commit_is_revoked(
    broker_url: str, start: Callable[[], Server], running: bool
) -> None:
    server, before = start() if running else None, token()
    with psycopg.connect(broker_url) as connection:
        revoke(7, connection=connection)
        between = token()
    first = server or start()
    eventually(lambda: status(first, before) == 410, "the revocation is read")
    after = token()
    for each in (first, start()):
        assert (status(each, between), status(each, after)) == (410, 200)


@pytest.mark.medium
def test_a_revocation_outside_a_transaction_keeps_its_time(broker_url: str, start: Callable[[], Server]) -> None:
    before = token()
    revoke(7)
    after = token()
    with psycopg.connect(broker_url) as connection:
        revoke(8, connection=connection)  # both entries get their offsets together
    server = start()
    assert (status(server, before), status(server, after)) == (410, 200)
