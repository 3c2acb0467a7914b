"""When a worker deletes what has expired."""

import time

from postroom.extensions.results.results import Results
from postroom.extensions.results.states import ResultState


def with_an_expired_result(stage):
    results = Results(stage.broker.results, "no longer declared")
    results.set_own("expired", ResultState.DONE, "", b"1", kept=-1)
    return results


def test_the_first_jobs_run_before_the_first_cleanup(simulated):
    results = with_an_expired_result(simulated)
    simulated.publish("quick", {"n": 1})
    simulated.consumer("--queue", "quick")
    simulated.until(lambda: simulated.ns() == [1])
    time.sleep(1)
    assert results.one("expired") is not None
    simulated.until(lambda: results.one("expired") is None)


def test_a_worker_that_exits_when_its_queues_are_empty_cleans_up_at_once(simulated):
    results = with_an_expired_result(simulated)
    simulated.publish("quick", {"n": 1})
    worker = simulated.consumer("--queue", "quick", "--until-empty")
    assert worker.wait(4) == 0
    assert results.one("expired") is None
