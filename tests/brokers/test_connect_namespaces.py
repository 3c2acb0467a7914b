"""Two projects in one broker: with a namespace, neither sees anything of the other."""

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from postroom.base.url import in_namespace
from postroom.base.wire.message import Message, new_id
from postroom.brokers.base import Broker
from postroom.brokers.connect import connect
from postroom.core.runtime.runtime import override, settings
from postroom.errors import SettingsError
from testbed.rabbit import RabbitNode


@pytest.fixture
def namespace() -> Iterator[str]:
    override(namespace="shop")
    yield "shop"
    override(namespace=None, broker=None)


def message() -> Message:
    return Message(new_id(), b"{}", {}, time.time())


def names(node: RabbitNode, vhost: str) -> set[str]:
    """Of all queues and exchanges."""
    return {each["name"] for kind in ("queues", "exchanges") for each in node.manage(f"{kind}/{vhost}")}


def use(broker: Broker, events: int) -> None:
    """Everything that has a name in a broker."""
    broker.declare("mails", keys=True)
    for _ in range(events):
        broker.publish("mails", [message()], 0, 30)
    broker.publish("mails", [message()], 600, 30)
    broker.add_dead("mails", [message()])
    broker.pause("mails")
    broker.newest("live.stream")


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_two_projects_in_one_virtual_host_do_not_see_each_others_queues(
    rabbit_node: RabbitNode, namespace: str
) -> None:
    vhost = f"shared-{new_id()[-8:].lower()}"
    plain = rabbit_node.add_vhost(vhost)
    override(broker=plain)
    url = settings().broker
    blog = connect(plain, None, rabbit_node.management_url)
    shop = connect(url, None, rabbit_node.management_url)
    use(shop, 2)
    ours = {name for name in names(rabbit_node, vhost) if name and not name.startswith("amq.")}
    assert all(name.startswith("shop:") for name in ours)
    assert {"shop:postroom", "shop:mails", "shop:mails.dead", "shop:live.stream", "shop:postroom.delay.09"} <= ours
    use(blog, 1)
    blog.resume("mails")
    figures = shop.figures("mails"), blog.figures("mails")
    assert [(each.ready, each.dead, each.paused) for each in figures] == [(2, 1, True), (1, 1, False)]
    blog.declare("more:mails")
    assert shop.queues() == ["mails"]
    assert blog.queues() == ["mails", "more:mails"]
    assert len(shop.peek_delayed("mails", 5)) == len(blog.peek_delayed("mails", 5)) == 1
    assert shop.peek_delayed("mails", 5)[0][1].id != blog.peek_delayed("mails", 5)[0][1].id
    assert not [each for each in shop.diagnose() if "declared differently" in each.what]
    for each in (blog, shop):
        each.close()
    rabbit_node.delete_vhost(vhost)


def test_on_sqlite_it_is_another_file(tmp_path: Path, namespace: str) -> None:
    override(broker=f"sqlite:///{tmp_path}/postroom.db")
    assert settings().broker == f"sqlite:///{tmp_path}/postroom.shop.db"


@pytest.mark.parametrize(
    ("url", "full"),
    [
        ("amqp://mq1/prod", "amqp://mq1/prod?namespace=shop"),
        ("amqps://mq1/prod?verify=none", "amqps://mq1/prod?verify=none&namespace=shop"),
        ("amqp://a:b?c@mq1", "amqp://a:b?c@mq1?namespace=shop"),
        ("amqp://mq1/prod?namespace=blog", "amqp://mq1/prod?namespace=blog"),
        ("sqlite:////srv/v1.2/queues", "sqlite:////srv/v1.2/queues.shop"),
        ("sqlite:////srv/postroom.shop.db", "sqlite:////srv/postroom.shop.db"),
        ("memory://", "memory://"),
    ],
)
def test_a_namespace_is_added_to_a_url_once(url: str, full: str) -> None:
    assert in_namespace(url, "shop") == full
    assert in_namespace(full, "shop") == full, "deployment files contain both the result and the namespace"
    assert in_namespace(url, "") == url


def test_a_file_that_has_its_namespace_twice_stays_in_use(tmp_path: Path) -> None:
    (tmp_path / "queues.shop.shop").touch()
    assert in_namespace(f"sqlite:///{tmp_path}/queues.shop", "shop").endswith("/queues.shop.shop")


@pytest.mark.parametrize("wrong", ["a.b", "a:b", "a b", "-" * 3, "x" * 41, "ä"])
def test_an_invalid_namespace_is_refused(wrong: str, namespace: str) -> None:
    override(namespace=wrong)
    with pytest.raises(SettingsError, match="namespace from flag is"):
        settings()
