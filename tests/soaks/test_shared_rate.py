"""The soak ``shared-rate`` in its short form."""

import pytest


@pytest.mark.slow
@pytest.mark.parametrize(
    "broker",
    [
        "sqlite",
        pytest.param("postgresql", marks=pytest.mark.postgres),
        pytest.param("rabbitmq", marks=pytest.mark.rabbitmq),
    ],
)
def test_two_jobs_keep_the_rate_of_their_queue_together(broker, request, own_registry):
    from soaks import shared_rate  # not at collection, because its import declares jobs

    if broker != "sqlite":
        request.getfixturevalue("postgres_installed" if broker == "postgresql" else "rabbit_installed")
    result = shared_rate.run(broker, short=True)
    assert result.held, result.line()
