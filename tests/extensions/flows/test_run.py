"""The methods of ``Run`` and ``AsyncRun``: waits, options, restarts and failures."""

import asyncio
import time
from datetime import UTC, datetime, timedelta
from functools import partial
from unittest.mock import patch

import pytest

from postroom import (
    AsyncRun,
    Drop,
    Queue,
    RetryRule,
    StepFailed,
    assign_queue,
    current_event,
    event_status,
    flow,
    idempotency_key,
    list_flows,
    notify_flow,
    queue_json_publish,
    rewind_flow,
)
from postroom.core.runtime.runtime import broker, current
from postroom.errors import BrokerError, DeclarationError
from postroom.extensions.flows.store import FlowStore
from postroom.extensions.results.item_rows import ItemRows
from postroom.extensions.results.results import results
from postroom.extensions.results.states import StepState
from tests.extensions.flows.effects import broken, do, effects, requeue, result_of


def test_the_first_of_several_notifications_ends_a_wait(postroom):
    flow("shop")(lambda run: [run.wait_for_any("paid", "cancelled", timeout=60) for _ in range(2)])
    event = queue_json_publish("shop", None)
    postroom.drain(timeouts=False)
    assert event_status("shop", event).state == "waiting"
    for name in ("other", "cancelled", "paid"):
        notify_flow("shop", event, name, name[0])
    postroom.drain()
    assert event_status("shop", event).result == [["cancelled", "c"], ["paid", "p"]]
    assert broker().figures("shop.signals").delayed == 0


def test_a_notification_that_is_stored_just_after_the_end_leaves_no_row(postroom, monkeypatch):
    flow("shop")(lambda run: run.wait_for("paid"))
    event = queue_json_publish("shop", None)
    postroom.drain()
    stale = [FlowStore("shop").load(event)]
    notify_flow("shop", event, "paid", 1)
    postroom.drain()

    load = FlowStore.load  # the next reader finds what it would have found before the end
    monkeypatch.setattr(FlowStore, "load", lambda *given: stale.pop() if stale else load(*given))
    notify_flow("shop", event, "paid", 2)
    postroom.drain()
    assert (stale, event_status("shop", event).result) == ([], 1)
    assert not [row for row in results("shop").read_steps(event) if row.step == "?paid"]


def test_a_timeout_that_a_drain_has_held_back_comes_in_the_next(postroom):
    @flow("shop")
    def sell(run):
        with pytest.raises(TimeoutError):
            run.wait_for("paid", timeout=60)

    event = queue_json_publish("shop", None)
    for timeouts, state in ((False, "waiting"), (False, "waiting"), (True, "done")):
        postroom.drain(timeouts=timeouts)
        assert event_status("shop", event).state == state


def test_a_notification_with_a_known_id_is_ignored_even_after_a_restart(postroom):
    @flow("shop")
    def sell(run):
        run.step(do, run.wait_for("paid"))
        run.restart()

    event = queue_json_publish("shop", None)
    for payment in "aabab":
        notify_flow("shop", event, "paid", payment, notification_id=payment)
        postroom.drain()
    assert effects == ["a", "b"]


@pytest.mark.parametrize("days", [3, -3])
def test_a_flow_sleeps_and_waits_until_a_date(postroom, days):
    due = datetime.now(UTC) + timedelta(days=days)

    @flow("shop")
    def sell(run):
        run.sleep(due - datetime.fromtimestamp(current().clock(), UTC))
        run.sleep(due + timedelta(days=1))
        with pytest.raises(TimeoutError):
            run.wait_for("paid", timeout=due + timedelta(days=2))
        return round((current().clock() - due.timestamp()) / 86400)

    assert result_of(postroom, "shop") == (2 if days > 0 else 3)


def test_a_flow_that_has_begun_does_not_expire(postroom):
    failures = [ConnectionError()]

    def ship():
        if failures:
            raise failures.pop()

    @flow(Queue("shop", int, backoff=600))
    def sell(run, order):
        run.step(ship)
        run.sleep(days=1)

    begun, late = (queue_json_publish("shop", 7, expires=10, delay=delay) for delay in (0, 20))
    postroom.drain(raises=False)
    assert [event_status("shop", each).state for each in (begun, late)] == ["done", "unknown"]


def flaky(_=None):
    effects.append((current_event().attempt, idempotency_key()))
    raise ConnectionError


@pytest.mark.parametrize("parallel", [False, True])
def test_a_step_has_its_own_attempts_and_one_key_for_all(postroom, parallel):
    @flow(Queue("shop", int, max_attempts=2))
    def sell(run, order):
        for its in (run.options(max_attempts=3), run):
            with pytest.raises(StepFailed):
                its.each(flaky, [0]) if parallel else its.step(flaky)

    for order in (1, 2):
        queue_json_publish("shop", order)
        assert postroom.drain(raises=False).buried == 0
    attempts, keys = zip(*effects, strict=True)
    assert attempts == (1, 2, 3, 1, 2) * 2
    assert [keys.count(key) for key in dict.fromkeys(keys)] == [3, 2, 3, 2]
    with pytest.raises(LookupError, match="inside the step"):
        idempotency_key()


def test_a_key_survives_a_requeue_but_not_a_rewind(postroom):
    @flow(Queue("shop", int, max_attempts=1))
    def sell(run, order):
        run.step(do, "reserve")
        run.step(flaky)

    event = queue_json_publish("shop", 7)
    for repair in (lambda: None, partial(requeue, "shop"), partial(rewind_flow, "shop", event, "do")):
        repair()
        postroom.drain(raises=False)
    reserve, first, requeued, again, rewound = effects
    assert (reserve, again) == ("reserve", "reserve")
    assert first == requeued != rewound


def test_a_requeue_retries_an_item_whose_failure_arrived_again_while_the_flow_was_dying(postroom):
    flow(Queue("shop", int, max_attempts=1))(lambda run, order: run.each(do, ["pack"]))
    broken.add("pack")
    event = queue_json_publish("shop", 7)
    postroom.drain(raises=False)
    assert results("shop").add(event, "do", 1, StepState.FAILED, "", b'{"error": "Bury", "text": "late"}')
    broken.clear()
    requeue("shop")
    postroom.drain(raises=False)
    assert (event_status("shop", event).state, effects) == ("done", ["pack"])


@pytest.mark.slow
def test_a_loop_with_restart_keeps_few_rows_and_loses_no_notification(postroom):
    @flow("chat")
    def chat(run, total: int):
        if (number := run.wait_for("message")) is None:
            return total
        run.step(do, number)
        return run.restart(total + number)

    event = queue_json_publish("chat", 0)
    for number in range(300):
        notify_flow("chat", event, "message", number)
        if number % 7 == 0:
            postroom.drain()
    postroom.drain()
    assert len(results("chat").read_steps(event)) <= 101
    notify_flow("chat", event, "message")
    postroom.drain()
    assert (event_status("chat", event).result, effects) == (sum(range(300)), [*range(300)])
    assert postroom.published("chat") == [0]


def test_a_failure_that_was_compensated_survives_a_requeue(postroom):
    @flow("shop")
    def sell(run):
        try:
            run.step(do, "ship")
        except StepFailed:
            run.step(do, "refund")
            raise

    broken.add("ship")
    event = queue_json_publish("shop", None)
    postroom.drain(raises=False)
    broken.clear()
    requeue("shop")
    postroom.drain(raises=False)
    assert (event_status("shop", event).state, effects) == ("dead", ["refund"])


@pytest.mark.parametrize("order", [("shop",), ("payments", "shop")])
def test_a_child_goes_on_from_its_failed_step_whichever_is_requeued_first(postroom, order):
    payments = Queue("payments", int)
    flow(payments)(lambda run, _: [run.step(do, "charge"), run.step(do, "ship")])
    flow("shop")(lambda run: run.step(payments, 7))
    broken.add("ship")
    event = queue_json_publish("shop", None)
    postroom.drain(raises=False)
    broken.clear()
    for queue in order:
        requeue(queue)
        postroom.drain()
    assert (event_status("shop", event).result, effects) == (["charge", "ship"], ["charge", "ship"])


def seconds_kept(queue):
    statement = "SELECT expires FROM results WHERE queue = %s AND step = ''"
    ((expires,),) = results(queue).table(statement, (queue,), False)
    return expires - time.time()


def test_a_child_has_its_usual_retention_after_an_error_that_follows_the_commit_of_its_result(postroom, monkeypatch):
    add, errors = ItemRows.add, [BrokerError("the connection was lost")]

    def add_and_fail_once(*arguments):
        outcome = add(*arguments)
        if errors:
            raise errors.pop()
        return outcome

    monkeypatch.setattr(ItemRows, "add", add_and_fail_once)
    payments = Queue("payments", int)
    flow(payments, keep_results=3600)(lambda run, _: "paid")
    flow("shop")(lambda run: run.step(payments, 7))
    event = queue_json_publish("shop", None)
    postroom.drain()
    assert (event_status("shop", event).result, errors) == ("paid", [])
    assert seconds_kept("payments") <= 3600


def test_a_child_outlives_its_retention_while_its_parent_has_only_its_failure(postroom):
    payments = Queue("payments", int)
    flow(payments, keep_results=3600)(lambda run, _: run.step(do, "ship"))
    flow("shop")(lambda run: [run.each(payments, [7], return_exceptions=True), run.wait_for("never")])
    broken.add("ship")
    queue_json_publish("shop", None)
    postroom.drain(raises=False)
    broken.clear()
    requeue("payments")
    postroom.drain()
    assert effects == ["ship"]
    assert seconds_kept("payments") > 3600


def test_the_dead_letter_of_a_step_that_has_run_since_has_no_effect(postroom):
    mails = Queue("mails", str)
    assign_queue(mails)(do)
    flow("shop")(lambda run: run.step(mails, "mail"))
    broken.add("mail")
    queue_json_publish("shop", None)
    postroom.drain(raises=False)
    broken.clear()
    with patch.object(FlowStore, "drop_dead_letters"):  # Release 0.6 leaves the letter.
        for queue in ("shop", "mails"):
            requeue(queue)
            postroom.drain()
    assert effects == ["mail"]


@pytest.mark.parametrize("error", [Drop("gone"), LookupError()])
def test_a_dropped_flow_has_ended(postroom, error):
    def send():
        raise error

    flow("shop", retry_rules={LookupError: RetryRule(drop=True)})(lambda run: [run.sleep(1), run.step(send)])
    event = queue_json_publish("shop", None)
    postroom.drain()
    assert list_flows("shop") == []
    assert results("shop").read_steps(event) == []


def test_run_inside_a_step_is_refused_even_if_the_step_catches_that(postroom):
    @flow("shop")
    def sell(run):
        def remind():
            try:
                run.step(do, "inner")
            except BaseException:  # noqa: BLE001
                effects.append("caught")

        run.step(remind)
        run.step(do, "after")

    queue_json_publish("shop", None)
    with pytest.raises(DeclarationError, match="has used `run` inside a step"):
        postroom.drain()
    assert effects == ["caught"]


def own_headers(_):
    return current_event().headers


def test_steps_inherit_headers_and_urgency(postroom):
    mails = Queue("mails", str)
    flow("shop")(lambda run: [run.sleep(1), *run.each(own_headers, [0]), run.step(mails, "urgent")][1])
    queue_json_publish(mails, "ordinary")
    event = queue_json_publish("shop", None, headers={"tenant": "ada"}, urgent=True)
    postroom.drain()
    assign_queue(mails)(do)
    postroom.drain()
    assert (event_status("shop", event).result, effects) == ({"tenant": "ada"}, ["urgent", "ordinary"])


# Async flows


async def fetch(url: str) -> str:
    await asyncio.sleep(0)
    return do(url).upper()


def test_an_async_flow_has_async_and_plain_steps(postroom):
    @flow("agent")
    async def agent(run: AsyncRun, turn: int):
        seen = [await run.step(fetch, "a"), await run.step(do, "b"), await run.step(lambda: fetch("c"))]
        seen += await run.each(fetch, ["d"]) + await run.all(partial(do, "e"))
        await run.sleep(days=1)
        seen.append(await run.wait_for("go"))
        if turn == 0 and run.patched("again"):
            await run.restart(1)
        return seen

    event = queue_json_publish("agent", 0)
    for turn in range(2):
        notify_flow("agent", event, "go", turn)
        postroom.drain()
    assert (event_status("agent", event).result, effects) == (["A", "b", "C", "D", "e", 1], [*"abcde" * 2])


async def hang(_=None):
    await asyncio.Event().wait()


def test_an_async_step_that_is_over_its_time_limit_fails(postroom):
    @flow("agent")
    async def agent(run):
        run_with_options = run.options(timeout=0.01, max_attempts=2)
        with pytest.raises(StepFailed, match="TimeLimitReached"):
            await run_with_options.step(hang)
        with pytest.raises(StepFailed, match="TimeLimitReached"):
            await run_with_options.each(hang, [0])

    event = queue_json_publish("agent", None)
    assert postroom.drain(raises=False).failed == 2
    assert event_status("agent", event).state == "done"


@pytest.mark.parametrize("timeout", [None, 300])
@pytest.mark.parametrize("max_attempts", [1, 2])
def test_max_attempts_holds_for_a_step_that_asyncio_timeout_interrupts(postroom, max_attempts, timeout):
    async def charge(expire):
        effects.append("charge")
        expire()
        await hang()

    @flow(Queue("agent", max_attempts=4), timeout=timeout)
    async def agent(run):
        with pytest.raises(StepFailed, match=r"asyncio\.timeout.*run\.options\(timeout="):
            async with asyncio.timeout(None) as limit:
                await run.options(max_attempts=max_attempts).step(lambda: charge(lambda: limit.reschedule(0)))
        await run.sleep(1)  # the replay takes the same path
        await run.step(do, "ask")

    event = queue_json_publish("agent", None)
    postroom.drain(raises=False)
    assert event_status("agent", event).state == "done"
    assert effects == ["charge"] * max_attempts + ["ask"]


async def await_a_cancelled_task(_=None):
    effects.append("step")
    task = asyncio.create_task(hang())
    task.cancel()
    await task


def test_max_attempts_holds_for_a_step_that_raises_cancelled_error(postroom):
    @flow(Queue("agent", max_attempts=4))
    async def agent(run):
        with pytest.raises(StepFailed, match="was cancelled"):
            await run.options(max_attempts=1).step(await_a_cancelled_task)
        with pytest.raises(StepFailed, match="was cancelled"):
            await run.options(max_attempts=1).each(await_a_cancelled_task, [0])

    @flow(Queue("shop", max_attempts=4))
    def sell(run):
        with pytest.raises(StepFailed, match="was cancelled"):
            run.options(max_attempts=1).step(lambda: asyncio.run(await_a_cancelled_task()))

    events = {queue: queue_json_publish(queue, None) for queue in ("agent", "shop")}
    postroom.drain(raises=False)
    assert [event_status(*each).state for each in events.items()] == ["done", "done"]
    assert effects == ["step"] * 3


def test_gather_is_refused_before_any_step_runs(postroom):
    @flow("agent")
    async def agent(run):
        await asyncio.gather(run.step(fetch, "a"), run.step(fetch, "b"))

    queue_json_publish("agent", None)
    with pytest.raises(DeclarationError, match=r"use run\.all or run\.each"):
        postroom.drain()
    assert effects == []


def test_a_rewound_wait_needs_a_new_notification(postroom):
    @flow("shop")
    def sell(run):
        run.step(do, "draft")
        run.step(do, run.wait_for("approval"))
        run.wait_for("never")

    event = queue_json_publish("shop", None)
    notify_flow("shop", event, "approval", "first", notification_id="1")
    postroom.drain()
    rewind_flow("shop", event, "do")
    notify_flow("shop", event, "approval", "first", notification_id="1")
    postroom.drain()
    assert effects == ["draft", "first", "draft"]
    notify_flow("shop", event, "approval", "second", notification_id="2")
    postroom.drain()
    assert effects == ["draft", "first", "draft", "second"]


def test_a_failure_that_the_flow_wraps_runs_again_after_a_requeue(postroom):
    @flow(Queue("shop", None, max_attempts=2))
    def sell(run):
        try:
            run.step(do, "ship")
        except StepFailed as failed:
            raise RuntimeError("the order has failed") from failed

    broken.add("ship")
    event = queue_json_publish("shop", None)
    postroom.drain(raises=False)
    broken.clear()
    requeue("shop")
    postroom.drain()
    assert (event_status("shop", event).state, effects) == ("done", ["ship"])


def test_a_finished_step_that_returns_nothing_never_runs_again(postroom):
    sent = []

    def send_mail(order):
        sent.append(order)

    @flow("orders")
    def fulfil(run, order: int):
        run.step(send_mail, order)
        run.sleep(60)

    queue_json_publish("orders", 7)
    postroom.drain()
    assert sent == [7]


def test_a_library_calls_steps_in_a_task_of_its_own(postroom):
    async def library(run):
        await run.options(name="agent__model.request:a/b").step(do, "model")
        await run.sleep(1)
        return await run.step(do, "tool")

    @flow("agent")
    async def agent(run):
        return await asyncio.create_task(library(run))

    assert result_of(postroom, "agent") == "tool"
    assert effects == ["model", "tool"]


def test_a_step_that_outlives_its_flow_is_refused(postroom):
    tasks = []

    @flow("agent")
    async def agent(run):
        tasks.append(asyncio.create_task(run.step(asyncio.sleep, 0.05)))
        await asyncio.sleep(0.01)

    agent.enqueue()
    with pytest.raises(DeclarationError, match="has returned while one of its steps was running in another task"):
        postroom.drain()


def test_wait_for_cannot_limit_a_wait(postroom):
    @flow("agent")
    async def agent(run):
        await asyncio.wait_for(run.wait_for("paid"), 5)

    agent.enqueue()
    with pytest.raises(DeclarationError, match=r"inside asyncio\.timeout, which would never fire"):
        postroom.drain()


def resize(picture: int) -> str:
    raise AssertionError("it is mocked")


@pytest.mark.medium
@pytest.mark.parametrize(
    "options", [{}, {"autospec": True}, {"new": lambda picture: "small"}], ids=["mock", "autospec", "fake"]
)
def test_a_parallel_step_can_be_mocked(postroom, options):
    flow("album")(lambda run: run.each(resize, [1, 2]) + run.all(partial(resize, 3)))
    with patch(f"{__name__}.resize", **options) as mock:
        mock.return_value = "small"
        assert result_of(postroom, "album") == ["small"] * 3
