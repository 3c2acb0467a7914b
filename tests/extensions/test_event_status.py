"""``event_status``, on queues in memory."""

import asyncio
import importlib
from collections.abc import Iterator
from typing import get_args

import pydantic
import pytest

from postroom import (
    Bury,
    Drop,
    JobStatus,
    Progress,
    Queue,
    Run,
    Worker,
    assign_queue,
    cancel_event,
    event_status,
    flow,
    job,
    notify_flow,
    queue_json_publish,
)
from postroom.base.wire.headers import TRACEBACK
from postroom.base.wire.states import EventState
from postroom.core.runtime import runtime
from postroom.core.runtime.runtime import broker
from postroom.errors import DeclarationError, PostroomError, UnknownQueue
from postroom.extensions.event_status import State
from postroom.operate.events.state_filter import SEARCH_STATES
from postroom.testing.room import Room


@pytest.fixture(autouse=True)
def _own_queues() -> Iterator[None]:
    snapshot = runtime.swap(runtime.current().copy())
    yield
    runtime.swap(snapshot)


def test_an_event_without_a_kept_result_has_a_status(postroom: Room) -> None:
    @assign_queue(Queue("orders", int, max_attempts=2))
    def order(number: int) -> int:
        if number == 13:
            raise ValueError("no luck")
        return number

    done, fails = queue_json_publish("orders", 7), queue_json_publish("orders", 13)
    later = queue_json_publish("orders", 8, delay=60)
    assert event_status("orders", done) == JobStatus("ready")
    assert event_status("orders", later).state == "delayed"
    assert 50 < (event_status("orders", later).due or 0) <= 60
    postroom.drain(raises=False)
    assert event_status("orders", done) == JobStatus("unknown", outcome="succeeded")
    dead = event_status("orders", fails)
    assert (dead.state, dead.attempt) == ("dead", 2)
    assert "ValueError: no luck" in dead.error
    cancelled = queue_json_publish("orders", 9)
    cancel_event("orders", cancelled)
    assert event_status("orders", cancelled).state == "unknown"
    with pytest.raises(UnknownQueue):
        event_status("order", done)

    async def ask() -> None:
        event_status("orders", done)

    with pytest.raises(PostroomError, match="await aevent_status"):
        asyncio.run(ask())


def test_results_are_kept(postroom: Room) -> None:
    @assign_queue(Queue("reports", int), keep_results=3600)
    class Report(Worker[int]):
        def consume(self, event: int) -> object:
            if event == 14:
                raise Bury("no paper")
            return object() if event == 13 else {"pages": event}

    done, wrong = queue_json_publish("reports", 7), queue_json_publish("reports", 13)
    buried = queue_json_publish("reports", 14)
    postroom.drain(raises=False)
    assert event_status("reports", done) == JobStatus("done", result={"pages": 7})
    assert event_status("reports", wrong).state == "done"
    assert "its result was not kept: the result is not JSON" in event_status("reports", wrong).error
    inspected = broker().find("reports", buried)
    assert inspected is not None
    assert str(inspected.message.headers[TRACEBACK]).startswith(
        f'Traceback (most recent call last):\n  File "{__file__}"'
    )


def test_an_event_whose_result_is_too_large_is_done(postroom: Room, caplog: pytest.LogCaptureFixture) -> None:
    for name, max_bytes in (("exports", 1000), ("large_exports", 2 << 20)):
        assign_queue(Queue(name, int, max_bytes=max_bytes), keep_results=3600)(lambda size: "x" * size)
    small, large = queue_json_publish("exports", 2000), queue_json_publish("exports", 1 << 20)
    allowed = queue_json_publish("large_exports", 1 << 20)
    postroom.drain()
    assert event_status("exports", small) == JobStatus("done", result="x" * 2000)
    assert len(event_status("large_exports", allowed).result) == 1 << 20
    status = event_status("exports", large)
    assert (status.state, status.result, broker().figures("exports").dead) == ("done", None, 0)
    assert status.error.startswith("its result was not kept: the result is 1048578 bytes")
    assert f"exports {large} is done, but {status.error}" in caplog.text
    queue_json_publish("exports", 1, event_id=large)
    assert event_status("exports", large).state == "ready"
    postroom.drain()
    assert event_status("exports", large) == JobStatus("done", result="x")


def test_an_event_whose_result_is_too_deep_for_pydantic_is_done(postroom: Room) -> None:
    class Tree(pydantic.BaseModel):
        branches: object

    branches: list[object] = []
    for _ in range(300):
        branches = [branches]
    assign_queue(Queue("trees", int), keep_results=3600)(lambda _: Tree(branches=branches))
    event_id = queue_json_publish("trees", 1)
    postroom.drain()
    status = event_status("trees", event_id)
    assert (status.state, status.result) == ("done", None)
    assert "nested too deeply" in status.error


_seen: list[JobStatus] = []


def test_an_id_with_a_kept_result_is_published_again(postroom: Room) -> None:
    seen = []

    @assign_queue("reports", keep_results=60)
    def report(number: int) -> int:
        seen.append(event_status("reports", "report-1").state)
        if number == 13:
            raise Bury("no luck")
        return number

    for number, state, result in ((1, "done", 1), (2, "done", 2), (13, "dead", None), (3, "done", 3)):
        queue_json_publish("reports", number, event_id="report-1")
        assert event_status("reports", "report-1") == JobStatus("ready")
        postroom.drain()
        status = event_status("reports", "report-1")
        assert (status.state, status.result) == (state, result)
    assert seen == ["running"] * 4
    assert broker().figures("reports").dead == 1  # it is older than the result


def test_an_ended_flow_ignores_its_id_if_it_is_published_again(postroom: Room) -> None:
    @flow("reports")
    def report(run: Run, number: int) -> int:
        return number

    for number in (1, 2):
        queue_json_publish("reports", number, event_id="report-1")
        assert event_status("reports", "report-1").state == ("ready" if number == 1 else "done")
        postroom.drain()
        assert event_status("reports", "report-1") == JobStatus("done", result=1)


def look(page: int) -> None:
    _seen.append(event_status("books", "7"))


def test_parallel_steps_show_as_the_progress_of_their_flow(postroom: Room) -> None:
    @flow("books")
    def read(run: Run) -> None:
        run.each(look, range(4))
        run.each(look, [4])

    _seen.clear()
    queue_json_publish("books", None, event_id="7")
    postroom.drain()
    assert [its.state for its in _seen] == ["waiting"] * 5
    assert [its.progress for its in _seen] == [*(Progress(done, 4) for done in range(4)), None]


def test_the_status_follows_a_flow_to_its_result(postroom: Room) -> None:
    @flow("sales", keep_results=3600)
    def sell(run: Run, order: int) -> object:
        return run.wait_for("paid")

    sale = queue_json_publish("sales", 7)
    assert event_status("sales", sale) == JobStatus("ready")
    postroom.drain()
    assert event_status("sales", sale) == JobStatus("waiting")
    notify_flow("sales", sale, "paid", "by card")
    postroom.drain()
    assert event_status("sales", sale) == JobStatus("done", result="by card")


def test_invalid_keep_results_is_refused() -> None:
    with pytest.raises(DeclarationError, match="keep_results is 0 s; give more than 0"):
        assign_queue("reports", keep_results=0)(lambda event: None)


def test_an_impossible_id_has_an_unknown_status(postroom: Room) -> None:
    exports = Queue("exports", int)
    assign_queue(exports, keep_results=60)(lambda customer: customer)
    for event_id in ("", "a\0", "a\ud800", "x" * 10_000):
        assert event_status(exports, event_id).state == "unknown"
        assert cancel_event(exports, event_id) is False
    for ask in (event_status, cancel_event):
        with pytest.raises(PostroomError, match="the id 7 for queue 'exports'"):
            ask(exports, 7)


def test_its_states_are_those_of_brokers_and_searches():
    assert set(get_args(State)) == set(EventState) - {EventState.IN_HAND}
    assert set(SEARCH_STATES) - set(EventState) == {"finished", "flow"}


@pytest.mark.parametrize("options", [{}, {"keep_results": 3600}])
def test_the_phase_says_what_became_of_a_job(postroom: Room, options: dict) -> None:
    @job(**options)
    def work(ending: str) -> None:
        if ending == "dead":
            raise Bury("no paper")
        if ending == "dropped":
            raise Drop("not needed")

    ids = {ending: work.enqueue(ending) for ending in ("succeeded", "dead", "dropped", "cancelled")}
    assert work.status(ids["succeeded"]).phase == "ready"
    assert work.status(work.with_options(delay=60).enqueue("succeeded")).phase == "scheduled"
    work.cancel(ids["cancelled"])
    postroom.drain(raises=False)
    assert [work.status(job_id).phase for job_id in ids.values()] == list(ids)
    assert work.status("never enqueued").phase == "unknown"


def test_the_phase_says_why_a_job_is_delayed(simulated) -> None:
    app = importlib.import_module("tests.apps.failing_schedules")
    simulated.consumer("--queue", "in_a_step", app=app.__name__)
    flow_id = app.in_a_step.enqueue()
    simulated.until(lambda: app.in_a_step.status(flow_id).phase == "sleeping")
    simulated.until(lambda: app.in_a_step.status(flow_id).phase == "retrying")


def test_a_job_that_has_raised_retry_is_retrying(simulated) -> None:
    app = importlib.import_module("tests.apps.user_schedules")
    sync = app.JOBS["plain"]
    job_id = sync.enqueue(app.UNREACHABLE)
    simulated.consumer("--queue", "plain", app=app.__name__)
    simulated.until(lambda: sync.status(job_id).phase == "retrying")
