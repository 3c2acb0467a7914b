"""Each test of this folder runs once for each broker."""

from collections.abc import Iterator

import pytest

from postroom.brokers.base import Broker
from tests.brokers.conformance.site import SITES, Site, new_queue

SERVERS = {"rabbitmq": "rabbit_node", "postgresql": "postgres_server", "pgbouncer": "bouncer"}
MARKS = {
    "rabbitmq": [pytest.mark.rabbitmq],
    "postgresql": [pytest.mark.postgres],
    "pgbouncer": [pytest.mark.postgres, pytest.mark.slow],
}


@pytest.fixture(scope="module", params=[pytest.param(name, marks=MARKS.get(name, [])) for name in SITES])
def shared_site(request: pytest.FixtureRequest) -> Iterator[Site]:
    server = [request.getfixturevalue(SERVERS[request.param])] if request.param in SERVERS else []
    site: Site = SITES[request.param](*server)
    yield site
    site.end()


@pytest.fixture
def site(shared_site: Site) -> Iterator[Site]:
    yield shared_site
    shared_site.close()


@pytest.fixture
def broker(site: Site) -> Broker:
    return site.broker()


@pytest.fixture
def queue() -> str:
    return new_queue()
