"""Each test of this folder runs once for each broker."""

from collections.abc import Iterator

import pytest

from postroom.brokers.base import Broker
from tests import long_runs
from tests.brokers.conformance.site import SITES, Site, new_queue

SERVERS = {"rabbitmq": "rabbit_node", "postgresql": "postgres_server", "pgbouncer": "bouncer"}
MARKS = {
    "rabbitmq": [pytest.mark.rabbitmq],
    "postgresql": [pytest.mark.postgres],
    "pgbouncer": [pytest.mark.postgres, pytest.mark.slow],
}
SAME_BEHIND_A_POOLER = {"deploys", "interrupted", "reading", "urgent"}
"""A pooler changes how sessions connect, wake and die, which other files test. These use it only in a long run."""


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "shared_site" not in metafunc.fixturenames:
        return
    names = list(SITES)
    topic = metafunc.definition.path.stem.removeprefix("test_promises_")
    if topic in SAME_BEHIND_A_POOLER and not long_runs.IS_LONG:
        names.remove("pgbouncer")
    sites = [pytest.param(name, marks=MARKS.get(name, [])) for name in names]
    metafunc.parametrize("shared_site", sites, indirect=True, scope="module")


@pytest.fixture(scope="module")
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
