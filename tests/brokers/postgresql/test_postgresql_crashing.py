"""What a crash of the server undoes. ``conformance`` tests that nothing else is lost."""

import pytest

from postroom.base.policy.report import ConsumerReport
from postroom.brokers.base import Broker
from postroom.extensions.results.results import Results
from postroom.extensions.results.states import StepState
from testbed.postgres import Postgres
from testbed.waiting import TIMEOUT
from tests.brokers.conformance.site import PostgreSQL

pytestmark = pytest.mark.postgres


@pytest.mark.medium
def test_consumers_answer_questions_after_a_server_crash(
    site: PostgreSQL, broker: Broker, queue: str, postgres_server: Postgres
) -> None:
    """The server empties the table with the questions, and begins to number them anew."""
    consumer = site.consumer()
    consumer.subscribe(queue, 1)
    consumer.reports = [report := ConsumerReport("web1", queue, 1.0, 1, None, 0.0, 0, 0, None, None)]
    for times in range(2):
        for _ in range(3):
            assert broker.reports({queue: 1}, TIMEOUT) == [report]
        if not times:
            postgres_server.crash()
            consumer.wait_regained()


@pytest.mark.slow
def test_a_result_survives_a_crash_as_soon_as_it_is_stored(queue: str) -> None:
    """Otherwise a finished step would run again. This server would keep an asynchronous commit in memory."""
    with Postgres("wal_writer_delay=10s") as server:
        site = PostgreSQL(server)
        results = Results(site.broker().results, queue)
        for number in range(20):
            assert results.add("flow", "step", number, StepState.DONE, "", b"1")
        site.kill_server()
        assert len(results.read_steps("flow")) == 20
        site.close()
