import uuid

import pytest

from postroom.core.runtime.runtime import override
from tests.core.consumer.stage import Stage


@pytest.fixture(params=["sqlite", "postgresql", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
def stage(request, tmp_path, monkeypatch):
    """Runs workers on each broker."""
    name = f"events_{uuid.uuid4().hex}"
    url = f"sqlite:///{tmp_path}/postroom.db"
    if request.param == "postgresql":
        server = request.getfixturevalue("postgres_server")
        server.create(name)
        url = server.address(name)
    elif request.param == "rabbitmq":
        url = request.getfixturevalue("rabbit_node").add_vhost(name)
    monkeypatch.setenv("POSTROOM_BROKER", url)
    override(broker=url)
    stage = Stage(tmp_path, url)
    stage.command = "worker"
    yield stage
    stage.end()
