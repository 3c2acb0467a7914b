"""A PostgreSQL broker for each test, in a database of its own."""

from collections.abc import Iterator

import pytest

from postroom.brokers.base import Broker
from testbed.postgres import Postgres
from tests.brokers.conformance.site import PostgreSQL, new_queue


@pytest.fixture
def site(postgres_server: Postgres) -> Iterator[PostgreSQL]:
    """Provides a site of the conformance suite, and closes its consumers after the test."""
    site = PostgreSQL(postgres_server)
    yield site
    site.end()


@pytest.fixture
def broker(site: PostgreSQL) -> Broker:
    return site.broker()


@pytest.fixture
def queue() -> str:
    return new_queue()
