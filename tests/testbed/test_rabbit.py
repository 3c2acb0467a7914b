import pytest

from testbed.rabbit import RabbitNode

pytestmark = [pytest.mark.rabbitmq, pytest.mark.usefixtures("rabbit_installed")]


@pytest.mark.parametrize("child", ["ra_log_sup, ra_log_wal_sup", "rabbit_sup, rabbit_fifo_dlx_sup"])
def test_a_node_is_broken_if_it_answers_but_stores_nothing(child: str) -> None:
    with RabbitNode() as node:
        assert not node.is_broken()
        node.evaluate(f"supervisor:terminate_child({child})")
        assert node.is_broken()
        node.kill()
        assert not node.is_broken(), "a test has ended it"
