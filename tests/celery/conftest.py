import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from .without_redis import Site


@pytest.fixture
def site(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Site]:
    """A site on SQLite, or on the broker that an indirect parameter names."""
    kind, folder = getattr(request, "param", "sqlite"), tmp_path
    name = f"t{uuid.uuid4().hex}"
    if kind == "sqlite":
        site = Site(folder, f"sqlite:///{folder}/postroom.db")
    elif kind == "postgresql":
        server = request.getfixturevalue("postgres_server")
        server.create(name)
        site = Site(folder, server.address(name))
    else:
        node = request.getfixturevalue("rabbit_node")
        site = Site(folder, node.add_vhost(name))
        site.environment["APPLICATION_DATABASE"] = f"sqlite:///{folder}/application.db"
    yield site
    site.stop()
    if kind == "postgresql":
        server.drop(name)
    elif kind == "rabbitmq":
        node.delete_vhost(name)
