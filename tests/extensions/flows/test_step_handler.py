"""A job behaves the same when a flow calls it, and a flow compensates only steps that have ended."""

import importlib
import time
from functools import partial
from itertools import accumulate, pairwise, product

import pytest
from sqlalchemy import create_engine, text

from postroom import Queue, Run, StepFailed, current_event, flow, idempotency_key, job, notify_flow
from postroom.errors import DeclarationError, WrongPayload
from postroom.extensions.jobs.decorator import JobOptions
from postroom.sqlalchemy import bind, current_session
from postroom.testing import faults
from tests.extensions.flows.effects import broken, do, effects, requeue

APP = "tests.apps.composed"
WAYS = ["enqueue", "step", "partial", "each", "all", "async step", "async each"]


def most_at_once(stage):
    changes = [(effect["at"], step) for what, step in (("begin", 1), ("end", -1)) for effect in stage.effects(what)]
    return max(accumulate(step for _, step in sorted(changes)))


def gaps(stage):
    return [later["at"] - earlier["at"] for earlier, later in pairwise(stage.effects("begin"))]


# How many calls are made, what they must show, and the error of StepFailed.
EXPECTED = {
    "max_attempts": (1, lambda stage: len(stage.ns("begin")) == 2, "ConnectionError"),
    "backoff": (1, lambda stage: len(gaps(stage)) == 9 and sum(gaps(stage)) < 5, "ConnectionError"),
    "retry_for": (1, lambda stage: len(gaps(stage)) == 3 and 5.9 < sum(gaps(stage)) < 7, "ConnectionError"),
    "retry_rules": (1, lambda stage: len(stage.ns("begin")) == 3, "ConnectionError"),
    "timeout": (1, lambda stage: len(stage.ns("begin")) == 1, "TimeLimitReached"),
    "killed": (1, lambda stage: len(stage.ns("begin")) == 4, "TimeLimitReached"),
    "max_crashes": (1, lambda stage: len(stage.ns("begin")) == 2, "its executor was killed by signal SIGSEGV"),
    "concurrency": (4, lambda stage: most_at_once(stage) == 2, None),
    "limit": (4, lambda stage: most_at_once(stage) == 2, None),
    "limit_by": (4, lambda stage: most_at_once(stage) == 1, None),
    "order_by": (4, lambda stage: most_at_once(stage) == 1, None),
    "rate": (4, lambda stage: min(gaps(stage)) > 0.9, None),
    "cost_rate": (4, lambda stage: min(gaps(stage)) > 0.9, None),
}
TESTED_BELOW = {"queue", "once", "using", "unique_by", "max_bytes", "version", "upgrade", "keep_results", "every"}
TESTED_WITH_JOBS = {"formerly", "expires", "cost"}
OF_KEYS = {"fair_by", "priorities", "keep", "debounce", "debounce_max"}
"""These only change the order of the queue's events, or go with ``unique_by``. See ``test_job_keys``."""
OF_THE_QUEUE = {
    *("processes", "max_concurrency", "dedicated", "thread_safe", "prefetch", "recycle_events", "recycle_memory"),
    *("burst", "steady", "missed", "search_by", "keep_details", "group", "priority", "total_limit", "total_rate"),
}
"""These describe the job's executors, totals, checks and history, so they hold for whatever runs in its queue."""


def test_no_option_is_left_out():
    assert (
        EXPECTED.keys() - {"killed"} | TESTED_BELOW | OF_THE_QUEUE | OF_KEYS | TESTED_WITH_JOBS
        == JobOptions.__optional_keys__
    )


def cases():
    """Every way publishes to the job's queue. So most are tried only with a failure, and with each kind of key."""
    for option, shared, way in product(EXPECTED, ["", "_shared"], WAYS):
        name = f"{option}{shared}-{way}"
        if way in ("enqueue", "step"):
            yield pytest.param(option, shared, way, id=name)
        elif option + shared in ("max_attempts", "timeout_shared", "limit_by_shared", "order_by"):
            yield pytest.param(option, shared, way, id=name, marks=pytest.mark.medium)


@pytest.mark.medium
@pytest.mark.parametrize(("option", "shared", "way"), list(cases()))
def test_an_option_holds_however_the_job_is_called(simulated, option, shared, way):
    app, name = importlib.import_module(APP), option + shared
    calls, shows, error = EXPECTED[option]
    caller = app.async_caller if way.startswith("async") else app.caller
    if way == "enqueue":
        app.JOBS[name].enqueue_many([(number,) for number in range(calls)])
    else:
        ids = caller.enqueue_many([(name, way.split()[-1], number) for number in range(calls)])
    simulated.consumer("--queue", name, "--queue", caller.__name__, "--kill-after", "0.3", app=APP)
    if way == "enqueue":
        simulated.until(lambda: len(simulated.dead(name) if error else simulated.ns()) == calls, 120)
    else:
        simulated.until(lambda: all(caller.status(flow_id).state == "done" for flow_id in ids), 120)
        assert simulated.ns("failed") == ([error] if error else [])
    assert shows(simulated)
    assert {effect["queue"] for effect in simulated.effects("begin")} == {name}


@pytest.mark.medium
def test_the_log_names_retry_for_when_a_job_expires_between_its_retries(simulated):
    importlib.import_module(APP).JOBS["max_attempts"].with_options(expires=0.001).enqueue(0)
    importlib.import_module(APP).JOBS["retry_for"].with_options(expires=4).enqueue(0)
    simulated.consumer("--queue", "max_attempts", "--queue", "retry_for", app=APP)
    simulated.until(lambda: simulated.log().count("it expired") == 2, 120)
    assert simulated.log().count("declare retry_for= instead of expires=") == 1


def call_in(run, way, function, argument):
    if way in ("step", "once"):
        return getattr(run, way)(function, argument)
    return (run.each(function, [argument]) if way == "each" else run.all(partial(function, argument)))[0]


@pytest.fixture
def ledger(postroom, tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/shop.db")
    bind(engine)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE ledger (account integer)"))
    yield engine
    engine.dispose()


@pytest.mark.medium
@pytest.mark.parametrize("way", ["step", "once", "each", "all"])
@pytest.mark.parametrize("options", [{"once": True}, {"once": True, "queue": "bank"}, {"max_attempts": 5}], ids=str)
def test_once_holds_and_the_result_survives_duplicates(postroom, ledger, way, options):
    @job(**options)
    def pay_out(account: int) -> tuple[int, str]:
        current_session().execute(text("INSERT INTO ledger VALUES (:account)"), {"account": account})
        return account, idempotency_key()

    @flow
    def settle(run: Run, account: int) -> bool:
        if "once" not in options and way != "once":
            return run.each(pay_out, [account], once=True)[0][0] == account
        return call_in(run, way, pay_out, account)[0] == account

    ids = settle.enqueue_many(range(10))
    with faults(twice=0.5, crash_after_effect=0.2, seed=1):
        postroom.drain()
    assert all(settle.result(flow_id) for flow_id in ids)
    with ledger.connect() as connection:
        assert sorted(connection.scalars(text("SELECT account FROM ledger"))) == list(range(10))


@pytest.mark.parametrize("way", ["step", "each", "all"])
def test_the_options_of_the_payload_hold_and_no_step_is_replaced(postroom, way):
    @job(unique_by="name", max_bytes=40, version=2, upgrade=lambda data, version: 1 / 0, keep_results=60)
    def index(name: str) -> set[str]:
        return {do(name)}

    @flow
    def edit(run: Run, name: str) -> bool:
        return call_in(run, way, index, name) == {name}

    ids = edit.enqueue_many(["a", "a"])
    postroom.drain()
    assert ([edit.result(flow_id) for flow_id in ids], effects) == ([True, True], ["a", "a"])
    edit.enqueue("a" * 50)
    with pytest.raises(WrongPayload, match="its max_bytes is 40"):
        postroom.drain()


def test_a_call_of_a_job_must_fit_its_max_bytes(postroom):
    @job(max_bytes=20)
    def index(pages) -> None:
        do("ran")

    flow("edit")(lambda run: run.step(index, set(range(10)))).enqueue()
    with pytest.raises(WrongPayload, match="its max_bytes is 20"):
        postroom.drain()


def test_a_periodic_job_and_an_async_one_are_steps_of_a_plain_flow(postroom):
    @job(every="1d")
    async def refresh() -> str:
        return current_event().queue

    nightly = flow("nightly")(lambda run: run.step(refresh))
    assert nightly.result(nightly.enqueue()) == "refresh"


def test_a_job_without_options_runs_in_place(postroom):
    @job
    def where() -> str:
        return current_event().queue

    sell = flow("sell")(lambda run: run.step(where))
    assert sell.result(sell.enqueue()) == "sell"


def test_the_options_of_a_step_replace_those_of_the_job(postroom):
    @job(max_attempts=5)
    def pay_out() -> None:
        raise ValueError(do("tried"))

    @flow
    def settle(run: Run) -> str:
        try:
            run.options(max_attempts=2).step(pay_out)
        except StepFailed as failed:
            return f"{failed.step} {failed.error} {failed.text}"
        return ""

    assert settle.result(settle.enqueue()).endswith(".pay_out ValueError tried")
    assert effects == ["tried"] * 2


def test_a_requeued_flow_calls_its_failed_job_again(postroom):
    @job(rate="10/s")
    def pay_out() -> str:
        return do("paid")

    settle = flow("settle")(lambda run: [run.step(do, "before"), run.step(pay_out)])
    broken.add("paid")
    flow_id = settle.enqueue()
    assert postroom.drain(raises=False).buried == 1
    broken.clear()
    requeue("settle")
    assert settle.result(flow_id) == effects == ["before", "paid"]


def test_all_mixes_functions_jobs_and_flows(postroom):
    @job(queue=Queue("bank", rate="10/s"))
    def pay_out(account: int, cents: int) -> int:
        return account + cents

    @flow
    def child(run: Run, left: int, right: int = 2) -> tuple[int, int]:
        return left, right

    @flow
    def settle(run: Run) -> bool:
        results = run.all(partial(do, "a"), partial(pay_out, 1, cents=2), partial(child, 1))
        return (results, run.step(child, 3, right=4)) == (["a", 3, (1, 2)], (3, 4))

    assert settle.result(settle.enqueue())
    flow("wrong")(lambda run: run.once(child, 1)).enqueue()
    with pytest.raises(DeclarationError, match="child is a flow, which has its own attempts"):
        postroom.drain()


def pay(account: int) -> int:
    do(f"paid {account}")
    return account


@pytest.mark.parametrize("way", ["step", "each", "all"])
@pytest.mark.parametrize(
    ("before", "after"), [({}, {"rate": "9/s"}), ({"rate": "9/s"}, {})], ids=["added", "removed"]
)
def test_a_flow_that_has_begun_keeps_its_checkpoints_when_options_change(postroom, way, before, after):
    @flow
    def settle(run: Run) -> list[int]:
        first = call_in(run, way, pay, 1)
        run.wait_for("go")
        return [first, call_in(run, way, pay, 1)]

    try:
        job("old_pay", **before)(pay)
        flow_id = settle.enqueue()
        postroom.drain()
        job("new_pay", **after)(pay)
        notify_flow(settle, flow_id, "go")
        assert (settle.result(flow_id), effects) == ([1, 1], ["paid 1"] * 2)
    finally:
        vars(pay).clear()


@pytest.mark.medium
@pytest.mark.parametrize(
    ("body", "attempts", "parallel", "runs", "error"),
    [
        ("hang", None, False, 5, "TimeLimitReached"),
        ("hang", 2, False, 2, "TimeLimitReached"),
        ("hang", 7, False, 7, "TimeLimitReached"),
        ("hang", None, True, 5, "TimeLimitReached"),
        ("crash", None, False, 3, "Bury"),
        ("crash", 7, False, 3, "Bury"),
    ],
)
def test_the_last_failure_of_a_step_that_kills_its_executor_raises(simulated, body, attempts, parallel, runs, error):
    shipping = importlib.import_module(APP).shipping
    flow_id = shipping.enqueue(body, attempts, parallel)
    simulated.consumer("--queue", "shipping", "--kill-after", "0.3", app=APP)
    simulated.until(lambda: shipping.status(flow_id).state == "done", 120)
    assert (len(simulated.ns("begin")), simulated.ns("refunded")) == (runs, [error])
    assert not simulated.dead("shipping.steps")


@pytest.mark.medium
def test_a_job_that_kills_its_executor_leaves_no_dead_letter_if_its_flow_compensates(simulated):
    shipping = importlib.import_module(APP).shipping_by_job
    flow_id = shipping.enqueue()
    simulated.consumer("--queue", "shipping_by_job", "--queue", "crash_as_job", app=APP)
    simulated.until(lambda: shipping.status(flow_id).state == "done", 120)
    simulated.until(lambda: simulated.empty("crash_as_job"))
    assert simulated.ns("refunded") == ["its executor was killed by signal SIGSEGV"]
    assert not simulated.dead("crash_as_job")


@pytest.mark.medium
@pytest.mark.parametrize("way", ["step", "each", "job", "flow"])
def test_a_running_step_ends_before_the_compensation_begins(simulated, way):
    trip = importlib.import_module(APP).trip
    flow_id = trip.enqueue(way)
    simulated.consumer(
        "--queue", "trip", "--queue", "book_as_job", "--queue", "book_as_flow", "--threads", "4", app=APP
    )
    simulated.until(lambda: simulated.ns("booking"))
    assert trip.cancel(flow_id) is (None if way == "step" else True)
    time.sleep(10)
    assert not simulated.effects("undone")
    simulated.open_gate()
    simulated.until(lambda: simulated.effects("undone"))
    assert simulated.ns("booked") == ["flight"]
    assert not simulated.effects("confirmed")


@pytest.mark.medium
def test_an_interrupted_step_that_goes_on_is_killed_before_the_compensation(simulated):
    trip = importlib.import_module(APP).trip
    flow_id = trip.enqueue("hang")
    simulated.consumer("--queue", "trip", "--threads", "4", "--kill-after", "5", app=APP)
    simulated.until(lambda: simulated.ns("begin"))
    assert trip.cancel(flow_id, running=True)
    simulated.until(lambda: simulated.effects("undone"))
    assert simulated.effects("undone")[0]["at"] > simulated.effects("begin")[0]["at"] + 5


@pytest.mark.medium
@pytest.mark.parametrize("way", ["step", "each", "job"])
def test_a_cancellation_can_interrupt_any_step(simulated, way):
    trip = importlib.import_module(APP).trip
    flow_id = trip.enqueue(way)
    simulated.consumer("--queue", "trip", "--queue", "book_as_job", "--threads", "4", app=APP)
    simulated.until(lambda: simulated.ns("booking"))
    assert trip.cancel(flow_id, running=True)
    simulated.until(lambda: simulated.effects("undone"), 10)
    simulated.open_gate()
    simulated.until(lambda: trip.status(flow_id).outcome == "cancelled")
    assert (simulated.ns("booking"), simulated.ns("booked")) == (["flight"], [])
    assert not simulated.dead("book_as_job") + simulated.dead("trip.steps")


@pytest.mark.medium
@pytest.mark.parametrize("pause", [0.1, 4, 20], ids=["interrupted", "late", "killed"])
@pytest.mark.parametrize("way", ["step", "each"])
def test_a_plain_step_of_an_async_flow_does_not_outlive_its_timeout(simulated, way, pause):
    importlib.import_module(APP).async_shipping.enqueue(way, pause)
    simulated.consumer("--queue", "async_shipping", app=APP)
    simulated.until(lambda: simulated.ns("refunded"), 120)
    time.sleep(25)
    assert (len(simulated.effects("begin")), simulated.ns("refunded")) == (2, ["TimeLimitReached"])
    assert not simulated.effects("shipped")
    assert gaps(simulated)[0] >= min(pause, 8)
