"""A Celery application for each test, on a broker of its own."""

import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from .without_redis import Site


@pytest.fixture
def site(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Site]:
    """Provides a site on SQLite, or on the broker that an indirect parameter names."""
    kind = getattr(request, "param", "sqlite")
    name = f"t{uuid.uuid4().hex}"
    if kind == "sqlite":
        site = Site(tmp_path, f"sqlite:///{tmp_path}/postroom.db")
    elif kind == "postgresql":
        server = request.getfixturevalue("postgres_server")
        server.create(name)
        site = Site(tmp_path, server.address(name))
    else:
        node = request.getfixturevalue("rabbit_node")
        site = Site(tmp_path, node.add_vhost(name))
        site.environment["APPLICATION_DATABASE"] = f"sqlite:///{tmp_path}/application.db"
    yield site
    site.stop()
    if kind == "postgresql":
        server.drop(name)
    elif kind == "rabbitmq":
        node.delete_vhost(name)
