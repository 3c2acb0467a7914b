"""The short forms of the soaks on RabbitMQ."""

import pytest

from tests.soaks.short_forms import ON_A_SHARED_NODE, ON_RABBITMQ, assert_soak_passes

pytestmark = [pytest.mark.slow, pytest.mark.rabbitmq, pytest.mark.usefixtures("rabbit_installed")]


@pytest.mark.parametrize("case", ON_RABBITMQ)
def test_the_short_form_holds(case):
    assert_soak_passes(case, "rabbitmq")


@pytest.mark.parametrize("case", ON_A_SHARED_NODE)
def test_the_short_form_holds_on_a_shared_node(case, rabbit_node):
    assert_soak_passes(case, node=rabbit_node)
