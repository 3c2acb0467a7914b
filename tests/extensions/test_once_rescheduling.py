"""Rescheduling: with ``replace=True``, or by cancelling a job or a flow and enqueueing its id again."""

import importlib
import json
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from itertools import product
from threading import Barrier

import pytest
import sqlalchemy

from postroom import BatchWorker, assign_queue, cancel_event, event_status
from postroom.base.wire.message import Message
from postroom.brokers.rabbitmq import shared_reading
from postroom.core.runtime.runtime import broker, override
from postroom.errors import PostroomError, Unsupported
from postroom.extend import relay_of_process
from testbed.waiting import TIMEOUT

APP = "tests.apps.trials"
JOBS = ["plain", "kept", "once", "once_kept"]
KINDS = [*JOBS, "steps"]
WAYS = ["no transaction", "session", "connection"]
HOUR = 3600


def load(monkeypatch, folder, database=None):
    monkeypatch.setenv("STAGE_FOLDER", str(folder))
    monkeypatch.setenv("TRIALS_DATABASE", database or f"sqlite:///{folder}/shop.db?timeout=60")
    sys.modules.pop(APP, None)
    module = importlib.import_module(APP)
    yield module
    module.Session.kw["bind"].dispose()


@pytest.fixture
def trials(postroom, monkeypatch, tmp_path):
    """The application under the plugin."""
    yield from load(monkeypatch, tmp_path)


@pytest.fixture
def deployed(anywhere, monkeypatch, own_registry):
    """The application on each broker. A PostgreSQL broker is also its database."""
    monkeypatch.setenv("POSTROOM_BROKER", anywhere.url)
    override(broker=anywhere.url, publish_timeout=TIMEOUT)
    database = None
    if anywhere.url.startswith("postgres"):
        database = "postgresql+psycopg://" + anywhere.url.partition("://")[2]
    yield from load(monkeypatch, anywhere.folder, database)


def reschedule(app, kind, way, job_id, call, delay):
    job = getattr(app, kind)
    with nullcontext() if way == "no transaction" else app.Session.begin() as session:
        connection = session if way == "connection" else None
        job.cancel(job_id, connection=connection)
        job.with_options(job_id=job_id, delay=delay, connection=connection).enqueue(call)


def replace(app, kind, way, job_id, call, delay, before_commit=lambda: None):
    with nullcontext() if way == "no transaction" else app.Session.begin() as session:
        connection = session if way == "connection" else None
        getattr(app, kind).with_options(job_id=job_id, delay=delay, connection=connection, replace=True).enqueue(call)
        before_commit()


def is_outbox_empty(app):
    with app.Session() as session:
        return not session.scalar(sqlalchemy.text("SELECT count(*) FROM postroom_outbox"))


def names(app):
    return sorted(call for call, _ in app.calls())


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(
    ("move", "kind"), [*product([reschedule, replace], [*JOBS, "unique"]), (reschedule, "steps")]
)
def test_only_the_last_call_runs_and_at_its_own_time(trials, postroom, caplog, move, kind, way):
    job = getattr(trials, kind)
    for call, hours in [("first", 1), ("second", 5), ("last", 3)]:
        move(trials, kind, way, "trial-7", call, hours * HOUR)
        postroom.advance(1)
        status = job.status("trial-7")
        assert (status.phase, status.due) == ("scheduled", pytest.approx(hours * HOUR, abs=60))
    postroom.advance(2 * HOUR)
    assert (names(trials), job.status("trial-7").phase) == ([], "scheduled")
    postroom.advance(4 * HOUR)
    assert (names(trials), job.status("trial-7").phase) == (["last"], "succeeded")
    assert [record.message for record in caplog.records if record.levelname == "WARNING"] == []


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("kind", KINDS)
def test_a_call_is_moved_to_now_after_time_has_passed(trials, postroom, kind, way):
    reschedule(trials, kind, way, "trial-7", "first", 2 * HOUR)
    postroom.advance(HOUR)
    reschedule(trials, kind, way, "trial-7", "last", 0)
    postroom.advance(2 * HOUR)
    assert (names(trials), getattr(trials, kind).status("trial-7").phase) == (["last"], "succeeded")


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
def test_calls_are_rescheduled_on_each_broker(anywhere, deployed, way):
    """The first cancellation finds no job, the second a ready one, and the third a delayed one."""
    delay = 3
    enqueued = {}
    if way == "connection":  # This process does not relay what it has committed that way.
        anywhere.fork("-m", "postroom", "relay", "--app", APP)
    for kind in KINDS:
        reschedule(deployed, kind, way, "trial-7", "ready", 0)
        reschedule(deployed, kind, way, "trial-7", "delayed", HOUR)
        job = getattr(deployed, kind)
        anywhere.until(lambda job=job: job.status("trial-7").phase == "scheduled")
    worker = anywhere.consumer("--all", app=APP)
    for kind in KINDS:
        enqueued[kind] = time.time()
        reschedule(deployed, kind, way, "trial-7", kind, delay)
    for kind in KINDS:
        job = getattr(deployed, kind)
        anywhere.until(lambda job=job: job.status("trial-7").phase == "succeeded")
        assert kind in names(deployed)
    for kind in KINDS:  # Now the worker learns of a cancellation while it runs.
        reschedule(deployed, kind, way, "trial-8", f"{kind}-now", 0)
        job = getattr(deployed, kind)
        anywhere.until(lambda job=job: job.status("trial-8").phase == "succeeded")
    anywhere.stop(worker)
    assert names(deployed) == sorted([*KINDS, *(f"{kind}-now" for kind in KINDS)])
    started = dict(deployed.calls())
    assert all(started[kind] >= enqueued[kind] + delay - 0.1 for kind in KINDS)
    assert all(anywhere.broker.peek_delayed(kind, 9) == [] for kind in KINDS)


@pytest.mark.slow
def test_a_replacement_that_waits_in_the_outbox_is_not_shown_as_cancelled(anywhere, deployed):
    jobs = [getattr(deployed, kind) for kind in KINDS]
    delays = {"scheduled": HOUR, "ready": 0}
    for job, phase in product(jobs, delays):
        job.with_options(job_id=phase, delay=HOUR).enqueue("first")
        assert job.cancel(phase, running=True)
        assert job.status(phase).phase == "cancelled"
    relay_of_process().pause(TIMEOUT)
    try:
        for job, phase in product(jobs, delays):
            with deployed.Session.begin():
                job.with_options(job_id=phase, delay=delays[phase]).enqueue("second")
            status = job.status(phase)
            assert (status.phase, status.due or 0) == (phase, pytest.approx(delays[phase], abs=60))
            with deployed.Session.begin():
                job.cancel(phase, running=True)
            assert job.status(phase).phase == "cancelled"
    finally:
        relay_of_process().go_on()
        relay_of_process().finish(TIMEOUT)


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
def test_requests_that_move_a_job_at_once_leave_one(anywhere, deployed, way):
    """On PostgreSQL, all transactions have written their job before the first commits."""
    is_postgresql = anywhere.url.startswith("postgres")
    if way == "connection":
        anywhere.fork("-m", "postroom", "relay", "--app", APP)
    with ThreadPoolExecutor(3) as requests:
        for kind in JOBS:
            together = Barrier(3 if is_postgresql else 1, timeout=TIMEOUT)
            moves = [requests.submit(replace, deployed, kind, way, "7", kind, 3, together.wait) for _ in range(3)]
            for move in moves:
                move.result()
    for kind in JOBS:
        replace(deployed, kind, way, "8", "end", 4)
    if way != "no transaction" and not is_postgresql:  # A job may start while its replacement is in the outbox.
        anywhere.until(lambda: is_outbox_empty(deployed))
    worker = anywhere.consumer("--all", app=APP)
    anywhere.until(lambda: names(deployed).count("end") == len(JOBS) and set(JOBS) <= set(names(deployed)))
    anywhere.stop(worker)
    assert [name for name in names(deployed) if name != "end"] == sorted(JOBS)


@pytest.mark.slow
@pytest.mark.parametrize("anywhere", [pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)], indirect=True)
def test_the_moves_in_an_outbox_share_one_reading_of_the_delayed_jobs(anywhere, deployed, monkeypatch):
    readings = []
    look_up = shared_reading.look_up
    monkeypatch.setattr(shared_reading, "look_up", lambda *given: readings.append(1) or look_up(*given))
    with deployed.Session.begin():
        for number in range(20):
            deployed.plain.with_options(job_id=str(number), delay=HOUR).enqueue("first")
    with deployed.Session.begin():
        for number in range(20):
            deployed.plain.with_options(job_id=str(number), delay=2 * HOUR + number, replace=True).enqueue("second")
    assert relay_of_process().settle("plain", TIMEOUT)
    assert [b"second" in event.body for _, event in anywhere.broker.peek_delayed("plain", 99)] == [True] * 20
    assert 0 < len(readings) < 3


@pytest.mark.slow
def test_a_rollback_leaves_the_job_in_its_place(anywhere, deployed):
    replace(deployed, "plain", "no transaction", "trial-7", "first", HOUR)
    with pytest.raises(ZeroDivisionError):
        replace(deployed, "plain", "connection", "trial-7", "second", 2 * HOUR, lambda: 1 / 0)
    assert deployed.plain.status("trial-7").due == pytest.approx(HOUR, abs=60)


@pytest.mark.parametrize("in_session", [False, True])
def test_a_cancellation_blocks_earlier_enqueues_but_not_later_ones(trials, postroom, in_session):
    for call in ("first", "second"):
        trials.once.with_options(job_id="trial-7", delay=HOUR).enqueue(call)
        (_, cancelled), *_ = broker().peek_delayed("once", 1)
        with trials.Session.begin() if in_session else nullcontext():
            trials.once.cancel("trial-7")
        postroom.drain()
        broker().publish("once", [cancelled], 0, TIMEOUT)  # The broker delivers it nevertheless.
        postroom.drain()
        assert names(trials) == []
    for call in ("from another process", "duplicate"):
        body = json.dumps({"call": call.split()[0]}).encode()
        broker().publish("once", [Message("trial-7", body, {}, time.time() + 1)], 0, TIMEOUT)
    postroom.drain()
    assert names(trials) == ["from"]


@pytest.mark.parametrize("move", [reschedule, replace])
@pytest.mark.parametrize("kind", ["once", "once_kept"])
def test_an_id_that_has_succeeded_runs_once_more_if_it_is_rescheduled(trials, postroom, kind, move):
    job = getattr(trials, kind)
    job.with_options(job_id="trial-7").enqueue("first")
    postroom.advance(HOUR)
    move(trials, kind, "no transaction", "trial-7", "second", HOUR)
    ((_, second),) = broker().peek_delayed(kind, 9)
    assert job.status("trial-7").phase == "scheduled"
    postroom.advance(2 * HOUR)
    broker().publish(kind, [second], 0, TIMEOUT)
    job.with_options(job_id="trial-7").enqueue("duplicate")
    postroom.drain()
    assert (names(trials), job.status("trial-7").phase) == (["first", "second"], "succeeded")
    move(trials, kind, "no transaction", "trial-7", "third", HOUR)
    assert job.cancel("trial-7") is True
    postroom.advance(2 * HOUR)
    assert names(trials) == ["first", "second"]


def test_replace_is_refused_without_an_id_and_for_a_flow(trials):
    with pytest.raises(PostroomError, match="replace=True needs the job_id"):
        trials.plain.with_options(replace=True).enqueue("first")
    with pytest.raises(PostroomError, match="cancel it, and enqueue its id again"):
        trials.steps.with_options(job_id="trial-7", replace=True).enqueue("first")


def test_a_blocked_id_is_dropped_from_its_batch_alone(trials, postroom):
    @assign_queue("batched", once=True)
    class Batched(BatchWorker[str]):
        def consume_batch(self, events):
            for call in events:
                trials.note(call)

    earlier = time.time() - 1
    assert cancel_event("batched", "b") is True
    broker().publish("batched", [Message(call, f'"{call}"'.encode(), {}, earlier) for call in "abcd"], 0, TIMEOUT)
    postroom.drain()
    assert names(trials) == ["a", "c", "d"]
    assert [event_status("batched", call).phase for call in "ab"] == ["succeeded", "dropped"]


@pytest.mark.parametrize("delay", [0, 60])
@pytest.mark.parametrize("way", WAYS)
def test_a_flow_that_has_begun_is_followed_by_the_new_one(trials, postroom, caplog, way, delay):
    trials.sleeper.with_options(job_id="trial-7").enqueue("first")
    postroom.advance(1)
    reschedule(trials, "sleeper", way, "trial-7", "second", delay)
    postroom.advance(1)
    assert trials.sleeper.status("trial-7").phase == ("scheduled" if delay else "sleeping")
    postroom.advance(2 * HOUR)
    assert (names(trials), trials.sleeper.status("trial-7").phase) == (["first", "second"], "succeeded")
    assert [record.message for record in caplog.records if record.levelname == "WARNING"] == []


@pytest.mark.parametrize("way", WAYS)
def test_a_flow_that_has_succeeded_keeps_its_id_despite_a_cancellation(trials, postroom, way):
    trials.steps.with_options(job_id="trial-7").enqueue("first")
    postroom.advance(1)
    reschedule(trials, "steps", way, "trial-7", "second", 60)
    postroom.advance(HOUR)
    assert (names(trials), trials.steps.status("trial-7").phase) == (["first"], "succeeded")


@pytest.mark.slow
@pytest.mark.parametrize("way", ["no transaction", "session"])
def test_each_broker_frees_the_id_of_a_flow_that_has_begun(anywhere, deployed, way):
    anywhere.consumer("--all", app=APP)
    calls = ["first", "second", "third"]
    for call in calls:
        reschedule(deployed, "sleeper", way, "trial-7", call, 0)
        anywhere.until(lambda call=call: call in names(deployed))
        anywhere.until(lambda: deployed.sleeper.status("trial-7").phase == "sleeping")
    reschedule(deployed, "sleeper", way, "trial-7", "never", HOUR)
    anywhere.until(lambda: deployed.sleeper.status("trial-7").phase == "scheduled")
    assert deployed.sleeper.cancel("trial-7") is True
    anywhere.until(lambda: deployed.sleeper.status("trial-7").phase == "cancelled")
    assert names(deployed) == calls


@pytest.mark.slow
def test_each_broker_frees_the_id_of_a_job_that_runs_once(anywhere, deployed):
    anywhere.consumer("--all", app=APP)
    deployed.once.with_options(job_id="trial-7", delay=HOUR).enqueue("first")
    assert deployed.once.cancel("trial-7") is True
    deployed.once.with_options(job_id="trial-7", delay=1).enqueue("second")
    anywhere.until(lambda: deployed.once.status("trial-7").phase == "succeeded")
    assert names(deployed) == ["second"]


@pytest.mark.slow
def test_each_broker_merges_delayed_unique_jobs_or_refuses_the_delay(anywhere, deployed):
    if not anywhere.broker.keeps_lines:
        with pytest.raises(Unsupported, match="RabbitMQ cannot merge delayed jobs"):
            deployed.unique.with_options(delay=1).enqueue("first")
        return
    deployed.unique.with_options(delay=1).enqueue("first")
    job_id = deployed.unique.with_options(delay=HOUR).enqueue("second")
    anywhere.consumer("--all", app=APP)
    anywhere.until(lambda: deployed.unique.status(job_id).phase == "succeeded")
    assert names(deployed) == ["second"]


def test_unique_by_runs_the_latest_delayed_job_at_the_earliest_time(trials, postroom):
    trials.unique.with_options(delay=HOUR).enqueue("first")
    trials.unique.with_options(delay=2 * HOUR).enqueue("second")
    postroom.advance(0.5 * HOUR)
    assert names(trials) == []
    for hours in (1, 2):
        postroom.advance(hours * HOUR)
        assert names(trials) == ["second"]
