import pytest

from testbed.rabbit import RabbitNode


@pytest.mark.rabbitmq
@pytest.mark.usefixtures("rabbit_installed")
def test_a_node_is_broken_if_it_answers_but_stores_nothing() -> None:
    with RabbitNode() as node:
        assert not node.is_broken()
        node.evaluate("supervisor:terminate_child(ra_log_sup, ra_log_wal_sup)")
        assert node.is_broken()
        node.kill()
        assert not node.is_broken(), "a test has ended it"
