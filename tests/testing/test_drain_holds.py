"""``Retry(hold=True)`` in the fixture, whose clock jumps to the end of a hold."""

import pytest

from postroom import BatchWorker, Queue, Retry, assign_queue, flow, job, queue_json_publish
from postroom.core.runtime import runtime
from postroom.core.runtime.runtime import broker


@pytest.fixture(autouse=True)
def _own_queues():
    snapshot = runtime.swap(runtime.current().copy())
    yield
    runtime.swap(snapshot)


class Api:
    """Raises the ``refusals`` at its first calls. ``calls`` has the name and the second of each."""

    def __init__(self, *refusals):
        self.refusals = list(refusals)
        self.calls = []
        self._began = broker().ahead

    def call(self, name):
        self.calls.append((name, round(broker().ahead - self._began)))
        if self.refusals:
            raise self.refusals.pop(0)


class Throttled(Retry):
    def __init__(self):
        self.after = 30


@pytest.mark.parametrize("options", [{}, {"rate": "5/s"}, {"limit": 2}, {"priorities": True}], ids=str)
def test_a_job_without_a_key_holds_its_queue(postroom, options):
    api = Api(Retry(after=30, hold=True))

    @job(**options)
    def sync(name: str) -> None:
        api.call(name)

    sync.enqueue_many([("a",), ("b",)])
    postroom.drain()
    assert sorted(api.calls) == [("a", 0), ("a", 30), ("b", 30)]


@pytest.mark.parametrize(
    "options", [{"limit": 1, "limit_by": "tenant"}, {"fair_by": "tenant"}, {"order_by": "tenant"}], ids=str
)
def test_a_last_attempt_holds_its_key_and_no_other(postroom, options):
    api = Api(Retry(after=30, hold=True, max_attempts=1))

    @job(**options)
    async def sync(tenant: int, name: str) -> None:
        api.call(name)

    sync.enqueue_many([(1, "refused"), (1, "held"), (2, "free")])
    assert postroom.drain().buried == 1
    assert api.calls == [("refused", 0), ("free", 0), ("held", 30)]


@pytest.mark.parametrize("make_retry", [lambda: Retry(after=30), Throttled])
def test_another_retry_holds_nothing(postroom, make_retry):
    api = Api(make_retry())

    @job
    def sync(name: str) -> None:
        api.call(name)

    sync.enqueue_many([("a",), ("b",)])
    postroom.drain()
    assert api.calls == [("a", 0), ("b", 0), ("a", 30)]


def test_a_batch_is_held_whole_instead_of_being_split(postroom):
    api = Api(Retry(after=30, hold=True))
    numbers = Queue("numbers", dict)

    @assign_queue(numbers)
    class Numbers(BatchWorker[dict]):
        def consume_batch(self, events):
            api.call(len(events))

    for number in range(4):
        queue_json_publish(numbers, {"n": number})
    assert postroom.drain().done == 4
    assert api.calls == [(4, 0), (4, 30)]


apis = []


def call_api(name: str) -> None:
    apis[-1].call(name)


@pytest.mark.parametrize("kind", ["step", "parallel step", "job"])
def test_a_step_holds_the_queue_that_it_runs_in(postroom, kind):
    apis[:] = [Api(Retry(after=30, hold=True))]
    step = job(call_api) if kind == "job" else call_api

    @flow("imports")
    def imports(run, name: str) -> None:
        if kind == "parallel step":
            run.each(step, [name])
        else:
            run.step(step, name)

    queue_json_publish("imports", "a")
    queue_json_publish("imports", "b")
    postroom.drain()
    assert sorted(apis[-1].calls) == [("a", 0), ("a", 30), ("b", 30)]
