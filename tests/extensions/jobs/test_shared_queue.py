"""``@job(queue=…)``: several jobs on one queue."""

import sys

import pytest
from sqlalchemy import create_engine, text

from postroom import (
    Queue,
    RetryRule,
    assign_queue,
    cancel_event,
    current_event,
    event_status,
    job,
    queue_json_publish,
    queue_json_request,
)
from postroom.errors import DeclarationError, JobFailed, PostroomError, ResultTimeout, WrongPayload
from postroom.sqlalchemy import bind, current_session
from testbed.waiting import TIMEOUT
from tests.core.consumer.conftest import anywhere, stage

__all__ = ["anywhere", "stage"]

pytestmark = pytest.mark.usefixtures("own_registry")

APP = "tests.apps.shared_jobs"


@pytest.mark.parametrize("is_async", [False, True])
def test_each_event_runs_its_own_job(postroom, is_async):
    github, calls = Queue("github", limit=2, limit_by="owner"), []

    def as_job(name, **options):
        def plain(owner: str, number: int = 0) -> str:
            calls.append((name, owner, number))
            return name

        async def asynchronous(owner: str, number: int = 0) -> str:
            return plain(owner, number)

        return job(name, **options)(asynchronous if is_async else plain)

    star, sync = as_job("star", queue=github, keep_results=60), as_job("sync", queue="github")
    ids = [star.enqueue("ada"), sync.enqueue("ada", 7), *star.enqueue_many([("grace",)])]
    assert star.queue is sync.queue is github
    assert postroom.published(sync) == postroom.published("sync") == [{"owner": "ada", "number": 7}]
    assert len(postroom.published(github)) == 3
    postroom.drain()
    assert sorted(calls) == [("star", "ada", 0), ("star", "grace", 0), ("sync", "ada", 7)]
    assert [event_status(github, each).result for each in ids] == ["star", None, "star"]


def test_each_job_has_its_own_arguments_retries_and_version(postroom):
    github, runs = Queue("github", max_attempts=3), []

    @job(queue=github, max_attempts=5, retry_rules={KeyError: RetryRule(max_attempts=1)})
    def patient(error: str) -> None:
        runs.append(error)
        raise KeyError if error == "key" else ValueError

    @job(queue=github)
    def usual() -> None:
        runs.append("usual")
        raise KeyError

    @job(queue=github, version=2, upgrade=lambda data, version: {"cents": data["euros"] * 100})
    def refund(cents: int) -> None:
        runs.append(cents)

    with pytest.raises(WrongPayload):
        patient.enqueue(7)
    patient.enqueue_many([("key",), ("value",)])
    usual.enqueue()
    refund.enqueue(5)
    queue_json_publish(github, {"euros": 2}, name="refund")
    postroom.drain(raises=False)
    assert [runs.count(each) for each in ("key", "value", "usual", 5, 200)] == [1, 5, 3, 1, 1]


def test_only_some_jobs_run_once(postroom, tmp_path):
    bind(engine := create_engine(f"sqlite:///{tmp_path}/shop.db"))
    runs = []

    @job(queue="shop", once=True)
    def charge() -> None:
        runs.append(current_session().scalar(text("SELECT 'charge'")))

    @job(queue="shop")
    def notify() -> str:
        runs.append(current_event().id)
        return "sent"

    for _ in range(2):
        charge.with_options(job_id="charge").enqueue()
        notify.with_options(job_id="notify").enqueue()
    postroom.drain()
    assert runs == ["charge", "notify@notify", "notify@notify"]
    assert (cancel_event(charge, "to come"), cancel_event(notify, "to come too")) == (True, False)
    assert queue_json_request(notify, {}) == "sent"
    engine.dispose()


def test_two_jobs_that_run_once_may_use_the_same_key(postroom, tmp_path):
    bind(engine := create_engine(f"sqlite:///{tmp_path}/shop.db"))
    runs = []
    jobs = [
        job("charge", queue="billing", once=True)(lambda: runs.append("charge")),
        job("receipt", queue="billing", once=True)(lambda: runs.append("receipt")),
    ]
    for each in jobs * 2:
        each.with_options(job_id="order-7").enqueue()
    postroom.drain()
    assert runs == ["charge", "receipt"]
    engine.dispose()


def named(name):
    return job(name, queue="billing", keep_results=60)(lambda: name)


def test_two_jobs_with_the_same_key_have_their_own_status_result_and_cancellation(postroom):
    charge, receipt, refund = map(named, ("charge", "receipt", "refund"))
    ids = [each.with_options(job_id="order-7").enqueue() for each in (charge, receipt, refund)]
    assert refund.cancel("order-7") is True
    assert [each.status("order-7").state for each in (charge, receipt, refund)] == ["ready", "ready", "unknown"]
    assert [charge.result("order-7"), receipt.result("order-7")] == ["charge", "receipt"]
    with pytest.raises(JobFailed, match="it was cancelled"):
        refund.result(ids[2])
    assert ids == ["order-7@charge", "order-7@receipt", "order-7@refund"]
    assert charge.result(ids[0]) == event_status("billing", ids[0]).result == "charge"
    assert charge.with_options(job_id=ids[0]).enqueue() == ids[0]
    with pytest.raises(PostroomError, match=r"x@charge.* 1 to 128 printable"):
        charge.with_options(job_id="x" * 122).enqueue()


@pytest.mark.parametrize("enqueue", [
    lambda its: its.enqueue(),
    lambda its: its.enqueue_many([()])[0],
    lambda its: queue_json_publish("billing", {}, name="charge"),
])  # fmt: skip
def test_a_job_does_not_answer_for_the_id_of_another(postroom, enqueue):
    charge, receipt = named("charge"), named("receipt")
    event_id = enqueue(charge)
    assert (receipt.status(event_id).state, receipt.cancel(event_id)) == ("unknown", False)
    assert charge.result(event_id) == "charge"
    with pytest.raises(ResultTimeout, match=f"for {event_id} after .* the id may be wrong, .* ends in 'charge'"):
        receipt.result(event_id)
    receipt.with_options(job_id=event_id).enqueue()
    assert receipt.result(event_id) == "receipt"


def test_a_publish_must_name_the_job(postroom):
    @job(queue="github")
    def star() -> None: ...

    with pytest.raises(PostroomError, match="jobs share the queue 'github': enqueue one of them"):
        queue_json_publish("github", {})
    with pytest.raises(PostroomError, match="the name selects the job"):
        star.with_options(name="other").enqueue()


async def asynchronous() -> None: ...


def plain() -> None: ...


@pytest.mark.parametrize(("declare", "said"), [
    (lambda: job(queue="github", rate="1/s")(plain), r"write Queue\('github', rate=…\)"),
    (lambda: job(queue="github", every="1h")(plain), "a schedule needs a queue of its own"),
    (lambda: job(queue="github", concurrency=2)(plain), "concurrency, and 'star' gives 4 while 'plain' gives 2"),
    (lambda: job(queue="github")(asynchronous), "both must be async, or neither"),
    (lambda: job("star", queue="github")(plain), "two jobs named 'star'"),
    (lambda: job(queue=Queue("unique", unique_by="id"))(plain), "would let one job replace another"),
    (lambda: job(queue=Queue("typed", int))(plain), "declare the queue without a type"),
    (lambda: job("a", queue=Queue("keyed", limit=1, limit_by="id"))(lambda other: None), "which is not a field"),
    (lambda: job(queue=job("own")(lambda: None).queue)(plain), "has a handler already"),
    (lambda: assign_queue("github")(lambda event: None), "has a handler already"),
    (lambda: job(Queue("first"))(plain), r"to share a queue, write @job\(queue=…\)"),
    (lambda: Queue("sized", concurrency=4), r"or to @job\(queue=…, concurrency=4\)"),
])  # fmt: skip
def test_what_cannot_be_shared_is_refused(declare, said):
    @job(queue="github", concurrency=4)
    def star() -> None: ...

    with pytest.raises(DeclarationError, match=said):
        declare()


@pytest.mark.parametrize("modules", [("gh_jobs", "gh_queues"), ("gh_queues", "gh_jobs")])
def test_a_name_cannot_stand_for_the_queue_of_another_module(tmp_path, monkeypatch, modules):
    (tmp_path / "gh_jobs.py").write_text("from postroom import job\n@job(queue='gh')\ndef star(): ...")
    (tmp_path / "gh_queues.py").write_text("from postroom import Queue\ngh = Queue('gh', rate='10/s')")
    monkeypatch.syspath_prepend(tmp_path)
    pattern = (
        r"Queue at \S+gh_queues.py:2, but the job at \S+gh_jobs.py:2 gives only its name.* write @job\(queue=gh\)"
    )
    try:
        __import__(modules[0])
        with pytest.raises(DeclarationError, match=pattern):
            __import__(modules[1])
    finally:
        sys.modules.pop(modules[0], None)


def enqueue(stage, code):
    assert stage.fork("-c", f"from {APP} import *; {code}", DEPLOYED="yes").wait(TIMEOUT) == 0, stage.log()


@pytest.mark.slow
def test_what_the_code_does_not_know_waits_and_blocks_nothing(stage):
    enqueue(stage, "added.enqueue(1); changed.enqueue(2); on_its_own.enqueue(3); known.enqueue(4)")
    old = stage.consumer("--all", app=APP)
    stage.until(lambda: "does not know the job 'added'" in stage.log() and stage.log().count("knows version 1") >= 2)
    stage.until(lambda: stage.ns() == [4])
    old.terminate()
    assert old.wait(TIMEOUT) == 0
    assert stage.ns() == [4]
    stage.consumer("--all", app=APP, DEPLOYED="yes")
    stage.until(lambda: sorted(stage.ns()) == [1, 2, 3, 4])


@pytest.mark.medium
def test_what_the_code_does_not_know_uses_none_of_the_rate(anywhere):
    enqueue(anywhere, "new_rare.enqueue_many([(1,)] * 3); changed_rare.enqueue(2); rare.enqueue_many([(3,), (4,)])")
    anywhere.consumer("--queue", "hourly", app=APP)
    anywhere.until(lambda: anywhere.ns() == [3], 20)
    anywhere.until(lambda: anywhere.log().count("does not know the job 'new_rare'") >= 3)
    anywhere.until(lambda: "knows version 1" in anywhere.log())
    assert anywhere.ns() == [3]


@pytest.mark.slow
def test_commands_find_the_id_that_enqueue_returns(stage):
    enqueue(stage, "print('id:', known.enqueue(1))")
    event_id = stage.log().partition("id: ")[2].split()[0]
    stage.consumer("--all", app=APP)
    stage.until(lambda: "succeeded" in command(stage, "search", event_id))
    assert "succeeded" in command(stage, "job", event_id)


@pytest.mark.medium
@pytest.mark.parametrize("arguments", [("job", "known", "any"), ("process_queue", "--queue", "known")])
def test_a_command_that_is_given_a_job_names_its_queue(stage, arguments):
    assert stage.fork("-m", "postroom", *arguments, "--app", APP).wait(TIMEOUT) != 0
    assert "the job 'known' is on the queue 'github'" in stage.log()


@pytest.mark.medium
def test_each_job_has_its_own_time_limit_and_name(stage):
    enqueue(stage, "hanging.enqueue(1); known.enqueue(2)")
    stage.consumer("--all", app=APP)
    stage.until(lambda: stage.ns() == [2] and "over its limit of 0.2 s" in stage.log())
    for name, state in (("hanging", "dead"), ("known", "succeeded")):
        stage.until(lambda name=name, state=state: state in command(stage, "search", "--name", name))


def send_without_importing(stage, code):
    assert stage.fork("-c", f"from postroom import *; {code}").wait(TIMEOUT) == 0, stage.log()


@pytest.mark.medium
def test_a_call_by_the_jobs_name_reaches_its_queue_once(anywhere):
    send_without_importing(
        anywhere,
        "queue_json_publish_many(Queue('known'), [{'n': n} for n in range(1, 50)]);"
        "queue_json_publish(Queue('github'), {'n': 0}, name='known')",
    )
    for _ in range(2):
        anywhere.consumer("--all", app=APP)
    anywhere.until(lambda: len(set(anywhere.ns())) == 50)
    assert sorted(anywhere.ns()) == list(range(50))


def test_a_call_by_name_runs_before_the_queues_count_as_empty(stage):
    send_without_importing(stage, "queue_json_publish(Queue('known'), {'n': 1})")
    assert stage.fork("-m", "postroom", "worker", "--until-empty", "--app", APP).wait(TIMEOUT) == 0
    assert stage.ns() == [1]


@pytest.mark.medium
def test_a_schedules_call_under_the_name_of_a_shared_job_is_only_reported(stage):
    send_without_importing(stage, "queue_json_publish(Queue('known'), {}, event_id='known@2027-03-01T07:00:00Z')")
    stage.consumer("--all", app=APP)
    stage.until(lambda: "calls wait in the queue 'known', which has no worker; the job 'known' is on" in stage.log())
    assert stage.ns() == []


def command(stage, *arguments):
    before = len(stage.log())
    assert stage.fork("-m", "postroom", *arguments, "--app", APP).wait(TIMEOUT) in (0, 1)
    return stage.log()[before:]
