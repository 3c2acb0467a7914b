"""RabbitMQ finds a delayed job only by reading all of them, so no call may do that more often than it must."""

import pytest

from postroom import job
from postroom.extend import broker


@pytest.fixture
def lookups(postroom, monkeypatch):
    """Makes the tests' broker hide its ready jobs as RabbitMQ does, and returns the ids that it is asked for."""
    ids = []
    monkeypatch.setattr(broker(), "shows_events", False)
    monkeypatch.setattr(broker(), "find", lambda queue, job_id: ids.append(job_id))
    return ids


def test_a_kept_result_needs_no_lookup_unless_the_application_has_chosen_its_id(postroom, lookups):
    @job(keep_results=60)
    def double(number: int) -> int:
        return 2 * number

    generated_id = double.enqueue(1)
    double.with_options(job_id="reusable").enqueue(2)
    postroom.drain()
    lookups.clear()
    assert double.result(generated_id, timeout=0) == 2
    assert double.result("reusable", timeout=0) == 4
    assert lookups == ["reusable"]


def test_the_status_of_a_job_that_is_not_found_needs_one_lookup(lookups):
    @job
    def remind() -> None: ...

    assert remind.status("missing").state == "unknown"
    assert lookups == ["missing"]
