"""Tests the checkpoints of flows, on queues in memory."""

import asyncio
import sys
import time
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from types import SimpleNamespace

import pytest

from postroom import (
    AsyncRun,
    Bury,
    Queue,
    Run,
    StepFailed,
    anotify_flow,
    assign_queue,
    cancel_event,
    event_status,
    flow,
    notify_flow,
    queue_json_publish,
)
from postroom.brokers.interface.dead_letters import SweepAction
from postroom.core.runtime.runtime import broker
from postroom.errors import DeclarationError, PostroomError, WrongPayload
from postroom.extensions.results.argument_hashes import ARGUMENTS
from postroom.extensions.results.results import results
from postroom.extensions.results.states import FlowState
from postroom.operate.events import dead
from postroom.operate.events.cancel import cancel_waiting_event, purge_dead_letters, purge_queue
from postroom.operate.events.flows import count_flows
from postroom.operate.events.leftovers import find_leftovers, remove_leftovers
from postroom.testing.room import Room
from tests.cleaning import delete_expired_results

done: list[str] = []
failing: dict[str, int] = {}
returned: list[object] = []


@pytest.fixture(autouse=True)
def _nothing_done() -> None:
    for each in (done, failing, returned):
        each.clear()


@dataclass(frozen=True)
class Page:
    number: int


def note(what: str) -> str:
    """A step. It fails as often as ``failing`` says."""
    done.append(what)
    if failing.get(what, 0):
        failing[what] -= 1
        raise ValueError(what)
    return what.upper()


def parse(page: Page) -> Page:
    note(f"page {page.number}")
    return Page(page.number * 10)


def give_up(what: str) -> None:
    done.append(what)
    raise Bury("the card is refused") from ValueError("no money")


class Row:
    """Like a row of a database: it is not JSON."""

    number = 7


def number_of(row: Row) -> int:
    return row.number


def left_over() -> int:
    """Rows that are neither the outcome of a flow nor the hashes of its arguments."""
    table = broker().results
    assert table is not None
    statement = "SELECT count(*) FROM results WHERE step <> %s AND (step <> '' OR state < 2)"
    return int(table(statement, (ARGUMENTS,), False)[0][0])


def test_finished_steps_are_not_run_again(postroom: Room) -> None:
    @flow("shop")
    def sell(run: Run, order: int) -> int:
        returned.append(run.step(note, "pay"))
        returned.append(run.step(note, "pack"))
        returned.append(run.step(note, what="send"))
        return order

    failing.update(pack=2, send=1)
    queue_json_publish("shop", 7)
    postroom.drain(raises=False)
    assert done == ["pay", "pack", "pack", "pack", "send", "send"]
    assert returned[-3:] == ["PAY", "PACK", "SEND"]
    assert not left_over()


def test_attempts_are_counted_for_each_step(postroom: Room) -> None:
    @flow(Queue("shop", int, max_attempts=3))
    def sell(run: Run, order: int) -> None:
        for step in "abcd":
            run.step(note, step)

    failing.update(dict.fromkeys("abcd", 2))
    queue_json_publish("shop", 7)
    assert postroom.drain(raises=False).buried == 0
    assert done == [*"aaabbbcccddd"]


def test_parallel_steps_return_in_order_with_their_types(postroom: Room) -> None:
    @flow("catalogue")
    def import_all(run: Run, pages: int) -> None:
        returned.append(run.each(parse, [Page(number) for number in range(pages)]))
        returned.append(run.all(partial(note, "a"), partial(note, what="b")))
        returned.append(run.each(note, []))

    failing["page 2"] = 1
    queue_json_publish("catalogue", 4)
    postroom.drain(raises=False)
    assert returned == [[Page(0), Page(10), Page(20), Page(30)]] * 2 + [["A", "B"], []]
    assert len(done) == 4 + 1 + 2
    assert not left_over()


def test_a_queue_can_be_a_step(postroom: Room) -> None:
    mails = Queue("mails", str)

    @assign_queue(mails)
    def send(mail: str) -> int:
        note(mail)
        return len(mail)

    news = Queue("news", str)

    @assign_queue(news)
    async def tell(text: str) -> str:
        return text * 2

    @flow("shop")
    def sell(run: Run, order: int) -> None:
        returned.append(run.step(mails, "hello"))
        returned.append(run.each(news, ["a", "b"]))

    queue_json_publish("shop", 7)
    postroom.drain()
    assert returned == [5, 5, ["aa", "bb"]]


def test_a_step_is_not_replaced_by_another_one_with_its_key(postroom: Room) -> None:
    pages = Queue("pages", str, unique_by=str)

    @assign_queue(pages)
    def render(page: str) -> str:
        return note(page)

    @flow("shop")
    def sell(run: Run, order: int) -> None:
        returned.append((order, run.step(pages, "home")))

    for order in (1, 2):
        queue_json_publish("shop", order)
    postroom.drain()
    assert sorted(returned) == [(1, "HOME"), (2, "HOME")]


def test_a_step_that_is_given_up_can_be_caught(postroom: Room) -> None:
    @flow("shop")
    def sell(run: Run, order: int) -> None:
        for step in (partial(run.step, give_up, "alone"), partial(run.each, give_up, ["first", "second"])):
            try:
                step()
            except StepFailed as failed:
                returned.append((failed.step, failed.error, failed.text))
        run.step(note, "tell")

    failing["tell"] = 1
    queue_json_publish("shop", 7)
    assert postroom.drain(raises=False).buried == 0
    assert sorted(done) == ["alone", "first", "second", "tell", "tell"]
    assert set(returned) == {("give_up", "ValueError", "no money"), ("give_up#2", "ValueError", "no money")}


def test_a_dead_flow_goes_on_from_the_failed_step(postroom: Room) -> None:
    @flow(Queue("shop", int, max_attempts=2))
    def sell(run: Run, order: int) -> None:
        run.step(note, "pay")
        run.each(note, ["a", "b", "c"])
        run.step(note, "send")

    failing.update(b=2, send=2)
    event = queue_json_publish("shop", 7)
    for count in (["pay", "a", "b", "b", "c"], ["b", "send", "send"], ["send"]):
        done.clear()
        assert postroom.drain(raises=False).buried == (0 if count == ["send"] else 1)
        assert sorted(done) == sorted(count)
        letter = broker().dead_letter("shop", event)
        if letter is not None:
            assert "in note" in str(letter.headers["postroom-traceback"])
            broker().sweep_dead("shop", lambda _: SweepAction.REQUEUE)
    assert not left_over()
    assert broker().figures("shop.steps").dead == 0


def test_a_flow_sleeps_and_waits(postroom: Room) -> None:
    @flow("shop")
    def sell(run: Run, order: int) -> None:
        returned.append(run.wait_for("paid"))
        run.sleep(days=7)
        run.step(note, "ask")
        try:
            run.wait_for("rated", timeout=60)
        except TimeoutError:
            returned.append("never")
        returned.append(run.wait_for("paid", timeout=60))

    event = queue_json_publish("shop", 7)
    postroom.drain()
    assert returned == []
    notify_flow("shop", event, "paid", {"sum": 5})
    notify_flow("shop", event, "paid", 2)
    postroom.drain()
    assert done == ["ask"]
    assert returned[-3:] == [{"sum": 5}, "never", 2] or returned[-2:] == ["never", 2]
    assert not left_over()
    notify_flow("shop", event, "paid")
    postroom.drain()
    assert not left_over()


def test_a_notification_after_the_timeout_ends_the_next_wait(postroom: Room) -> None:
    @flow("shop")
    def sell(run: Run, order: int) -> None:
        try:
            run.wait_for("rated", timeout=7 * 86400)
        except TimeoutError:
            run.step(note, "ask")
            returned.append(run.wait_for("rated"))
            run.step(note, "thank")

    event = queue_json_publish("shop", 7)
    postroom.drain()
    assert done == ["ask"]
    notify_flow("shop", event, "rated", 5)
    postroom.drain()
    assert (returned, done) == ([5], ["ask", "thank"])
    assert not left_over()


def click(number: int) -> None:
    if number == 0:
        notify_flow("shop", "waits", "clicked")
    done.append(f"page {number}")


def test_a_notification_overtakes_parallel_steps(postroom: Room) -> None:
    @flow("shop")
    def sell(run: Run, pages: int) -> None:
        if pages:
            run.each(click, range(pages))
        else:
            run.wait_for("clicked")
            run.step(note, "clicked")

    queue_json_publish("shop", 0, event_id="waits")
    queue_json_publish("shop", 20)
    postroom.drain()
    assert "clicked" in done[:10]
    assert len(done) == 21


def test_arguments_that_are_not_json_are_refused_where_they_must_be_stored(postroom: Room) -> None:
    @flow("shop")
    def sell(run: Run, together: bool) -> int | list[int]:
        return run.each(number_of, [Row()]) if together else run.step(number_of, Row())

    event = queue_json_publish("shop", payload=False)
    postroom.drain()
    assert event_status("shop", event).result == 7
    queue_json_publish("shop", payload=True)
    with pytest.raises(WrongPayload, match="is of type Row, which is not JSON: send its id"):
        postroom.drain()
    assert broker().figures("shop").dead == 1  # at once
    with pytest.raises(WrongPayload, match="the text that enqueue has returned, and this is 7"):
        notify_flow("shop", 7, "paid")  # type: ignore[arg-type]


def test_a_notification_is_remembered_as_long_as_its_flow(postroom: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    @flow("shop")
    def sell(run: Run, order: int) -> None:
        returned.append(run.wait_for("paid"))
        returned.append(run.wait_for("rated"))

    alive, early = queue_json_publish("shop", 7), "not published yet"
    for event in (alive, early):
        notify_flow("shop", event, "paid", 5)
    postroom.drain()
    now = time.time() + 380 * 86400
    monkeypatch.setattr("postroom.extensions.results.cleanup.time", SimpleNamespace(time=lambda: now))
    delete_expired_results(results("shop").table)
    assert results("shop").read_steps(early) == []
    notify_flow("shop", alive, "rated", 1)
    postroom.drain()
    assert returned == [5, 5, 1]


def test_changed_code_is_reported(postroom: Room) -> None:
    prices = [5]

    @flow("shop")
    def sell(run: Run, order: int) -> None:
        run.step(note, f"pay {prices[0]}")
        run.wait_for("sent")

    event = queue_json_publish("shop", 7)
    postroom.drain()
    prices[0] = 6
    notify_flow("shop", event, "sent")
    assert postroom.drain(raises=False).buried == 1
    letter = broker().dead_letter("shop", event)
    assert letter is not None
    assert "step 'note' has run with other arguments" in str(letter.headers["postroom-reason"])
    assert done == ["pay 5"]


def test_a_new_flow_does_not_get_the_steps_of_a_deleted_one_with_its_id(postroom: Room) -> None:
    mails = Queue("mails", str)

    @flow("shop")
    def sell(run: Run, text: str) -> None:
        returned.append(run.step(mails, text))

    queue_json_publish("shop", "old", event_id="order-7")
    postroom.drain()
    assert purge_queue(broker(), "shop") == 1
    queue_json_publish("shop", "new", event_id="order-7")
    postroom.drain()
    assign_queue(mails)(note)
    postroom.drain()
    assert (done, returned) == (["new"], ["NEW"])


def test_during_a_deploy_a_flow_waits_for_the_code_that_fits(postroom: Room) -> None:
    versions = ["new", "old", "old", "new"]

    @flow(Queue("shop", int, max_attempts=3))
    def sell(run: Run, order: int) -> None:
        run.step(note, f"{versions.pop(0)} price")
        run.sleep(60)

    queue_json_publish("shop", 7)
    assert postroom.drain(raises=False).buried == 0
    assert done == ["new price"]
    assert not versions


@pytest.mark.parametrize("alias", [True, False])
def test_a_step_whose_function_was_renamed_is_buried_with_advice(
    postroom: Room, monkeypatch: pytest.MonkeyPatch, alias: bool
) -> None:
    function = [note]

    @flow("shop")
    def sell(run: Run, order: int) -> None:
        run.step(function[0], "pay")
        run.wait_for("sent")

    event = queue_json_publish("shop", 7)
    postroom.drain()
    module = sys.modules[__name__]
    if alias:
        monkeypatch.setattr(module, "note", number_of)
    else:
        monkeypatch.delattr(module, "note")
    function[0] = parse  # type: ignore[call-overload]
    notify_flow("shop", event, "sent")
    assert postroom.drain(raises=False).buried == 1
    letter = broker().dead_letter("shop", event)
    assert letter is not None
    assert "Give it this name again" in str(letter.headers["postroom-reason"])
    assert done == ["pay"]


def test_an_invalid_flow_is_refused() -> None:
    async def generator(run: Run):
        yield

    def without(order: int) -> None: ...

    for wrong in (generator, without):
        with pytest.raises(DeclarationError, match="cannot be a flow"):
            flow("wrong")(wrong)
    with pytest.raises(DeclarationError, match="cannot be a flow: its first argument is a Run"):
        flow(without)  # type: ignore[arg-type]
    with pytest.raises(DeclarationError, match="write @flow above a function that takes a Run"):
        assign_queue("wrong")(lambda run, order: None)
    with pytest.raises(DeclarationError, match="order_by or unique_by"):
        flow(Queue("ordered", str, order_by=str))(lambda run, name: None)
    with pytest.raises(PostroomError, match="has no flow"):
        notify_flow(Queue("plain", int), "1", "paid")


def test_an_invalid_step_is_not_retried(postroom: Room) -> None:
    wrong = [
        lambda run: run.step(len("a")),
        lambda run: run.each(len("a"), "bc"),
        lambda run: run.all(len("a")),
        lambda run: run.each(lambda letter: letter, "bc"),
        lambda run: run.sleep(timedelta(days=400)),
        lambda run: run.wait_for("paid", timeout="5 min"),
    ]

    @flow("shop")
    def sell(run: Run, number: int) -> None:
        wrong[number](run)

    events = [queue_json_publish("shop", number) for number in range(len(wrong))]
    assert postroom.drain(raises=False).buried == len(wrong)
    for event in events:
        letter = broker().dead_letter("shop", event)
        assert letter is not None
        assert str(letter.headers["postroom-reason"]).startswith("it failed: DeclarationError: ")


def test_a_flow_can_be_the_step_of_a_flow(postroom: Room) -> None:
    numbers = Queue("inner", int)

    @flow(numbers)
    def inner(run: Run, number: int) -> int:
        run.sleep(days=1)
        if number < 0:
            run.step(give_up, "inner")
        return sum(run.each(len, ["a", "bb"])) + number if number else 0

    @flow("outer")
    def outer(run: Run, number: int) -> str:
        try:
            return f"{run.step(numbers, number)}"
        except StepFailed as failed:
            return failed.error

    ids = [queue_json_publish("outer", number) for number in (0, -1)]
    postroom.drain(raises=False)
    rows = [results("outer").one(each) for each in ids]
    assert [row and row.body for row in rows] == [b'"0"', b'"StepFailed"']


def test_what_is_cancelled_or_deleted_is_forgotten(postroom: Room) -> None:
    @flow("shop")
    def sell(run: Run, do: str) -> None:
        run.step(note, "begin")
        run.wait_for("paid") if do == "wait" else run.step(give_up, "all")
        run.step(note, "end")

    def forgotten(event: str) -> bool:
        """It begins again."""
        done.clear()
        queue_json_publish("shop", "wait", event_id=event)
        postroom.drain()
        return done == ["begin"]

    cancelled, purged = (queue_json_publish("shop", "wait") for _ in range(2))
    postroom.drain()
    assert cancel_waiting_event(broker(), "shop", cancelled).answer is True
    assert cancel_event("shop", cancelled) is False
    notify_flow("shop", cancelled, "paid")
    postroom.drain()
    assert "end" not in done
    assert not forgotten(purged)
    assert purge_queue(broker(), "shop") == 1
    assert forgotten(purged)
    dropped, deleted = (queue_json_publish("shop", "fail") for _ in range(2))
    postroom.drain(raises=False)
    assert dead.drop_dead_letters(broker(), ["shop"], lambda letter: letter.id == dropped) == 1
    assert forgotten(dropped)
    assert purge_dead_letters(broker(), "shop") == 1
    assert forgotten(deleted)


def test_async_code_notifies_a_flow(postroom: Room) -> None:
    @flow("shop")
    def sell(run: Run, order: int) -> None:
        returned.append(run.wait_for("paid"))

    async def webhook(event: str) -> None:
        with pytest.raises(PostroomError, match="await anotify_flow instead"):
            notify_flow("shop", event, "paid")
        await anotify_flow("shop", event, "paid", "now")

    asyncio.run(webhook(queue_json_publish("shop", 7)))
    postroom.drain()
    assert returned == ["now"]


def test_parallel_steps_end_with_their_flow(postroom: Room) -> None:
    @flow("shop")
    def sell(run: Run, order: int) -> None:
        run.each(cancel_at_2, range(6))

    queue_json_publish("shop", 7, event_id="order-7")
    postroom.drain()
    assert done == ["0", "1", "2"]


def cancel_at_2(number: int) -> None:
    done.append(str(number))
    if number == 2:
        assert cancel_event("shop", "order-7") is True


def test_flows_of_different_queues_may_have_the_same_id(postroom: Room) -> None:
    @flow("orders")
    def sell(run: Run, order: int) -> None:
        returned.append(run.wait_for("go"))
        returned.extend(run.each(note, ["sell"]))

    @flow("ratings")
    def rate(run: Run, order: int) -> None:
        returned.append(run.wait_for("go"))
        returned.extend(run.each(note, ["rate"]))

    for queue in ("orders", "ratings"):
        queue_json_publish(queue, 7, event_id="7")
        notify_flow(queue, "7", "go", queue)
    postroom.drain()
    assert {"orders", "ratings", "SELL", "RATE"} <= set(returned)
    assert not left_over()


def test_a_function_that_catches_everything_is_left_nevertheless(postroom: Room) -> None:
    @flow("shop")
    def sell(run: Run, order: int) -> str:
        try:
            run.wait_for("paid")
        except BaseException:  # noqa: BLE001
            done.append("caught")
        return str(run.step(note, "end"))

    event = queue_json_publish("shop", 7)
    postroom.drain()
    assert done == ["caught"]
    notify_flow("shop", event, "paid")
    postroom.drain()
    assert done == ["caught", "end"]


def refuse_odd(number: int) -> int:
    if number % 2:
        raise Bury(f"{number} is odd")
    return number


def test_results_can_have_the_failures_among_them(postroom: Room) -> None:
    @flow("shop")
    def sell(run: Run, order: int) -> None:
        results = run.each(refuse_odd, range(4), return_exceptions=True)
        results += run.all(partial(refuse_odd, 4), partial(refuse_odd, 5), return_exceptions=True)
        returned.extend(each.text if isinstance(each, StepFailed) else each for each in results)

    queue_json_publish("shop", 7)
    assert postroom.drain().buried == 0
    assert returned == [0, "1 is odd", 2, "3 is odd", 4, "5 is odd"]


def test_an_ended_flow_does_not_begin_again_if_its_event_has_come_twice(postroom: Room) -> None:
    @flow("shop")
    def sell(run: Run, order: int) -> str:
        run.step(note, "pay")
        run.step(other_event_ends, run.id)
        run.each(note, ["pack"])
        return "second"

    event = queue_json_publish("shop", 7)
    postroom.drain()
    assert done == ["pay"]
    assert event_status("shop", event).result == "first"
    assert not left_over()


def other_event_ends(flow_id: str) -> None:
    stored = results("shop")
    stored.set_own(flow_id, FlowState.DONE, "", b'"first"')
    stored.forget_steps(flow_id)


def test_a_flow_that_is_published_twice_runs_once(postroom: Room) -> None:
    @flow("shop")
    def sell(run: Run, order: int) -> None:
        run.step(note, "pay")
        run.sleep(days=1)
        run.each(note, ["pack", "send"])

    for _ in range(2):
        queue_json_publish("shop", 7, event_id="order-7")
    assert postroom.drain().buried == 0
    assert sorted(done) == ["pack", "pay", "send"]
    assert not left_over()


def test_a_wait_may_have_no_time(postroom: Room) -> None:
    @flow("shop")
    def sell(run: Run, order: int) -> None:
        try:
            run.wait_for("paid", timeout=0)
        except TimeoutError:
            run.step(note, "late")

    queue_json_publish("shop", 7)
    postroom.drain()
    assert done == ["late"]


def test_a_step_may_exit(postroom: Room) -> None:
    @flow(Queue("shop", int, max_attempts=2, backoff=1))
    def sell(run: Run, order: int) -> None:
        for step in (partial(run.step, leave, "alone"), partial(run.each, leave, ["parallel"])):
            with pytest.raises(StepFailed, match="SystemExit: no such file"):
                step()

    queue_json_publish("shop", 7)
    assert postroom.drain(raises=False).buried == 0
    assert done == ["alone", "alone", "parallel", "parallel"]


def leave(what: str) -> None:
    done.append(what)
    sys.exit("no such file")


def test_what_cannot_name_a_notification_or_its_flow_is_refused(postroom: Room) -> None:
    @flow("shop")
    def sell(run: Run, order: int) -> None:
        run.wait_for("a\0")

    for name in ("", "x" * 129, "a\0", "a\ud800", None):
        with pytest.raises(PostroomError, match="a notification's name has 1 to 128 printable characters"):
            notify_flow("shop", "order-7", name)
    for flow_id in ("", "x" * 129, "a\0", "a\ud800"):
        with pytest.raises(PostroomError, match="1 to 128 printable characters"):
            notify_flow("shop", flow_id, "paid")
    queue_json_publish("shop", 7)
    with pytest.raises(PostroomError, match="a notification's name"):
        postroom.drain()


def test_storing_a_notification_reads_no_more_if_there_are_many(
    postroom: Room, monkeypatch: pytest.MonkeyPatch
) -> None:
    @flow("shop")
    def sell(run: Run, order: int) -> list[int]:
        return [run.wait_for("scanned") for _ in range(40)]

    table, calls = results("shop").table, []
    monkeypatch.setattr(broker(), "results", lambda *call: calls.append(call) or table(*call))
    for number in range(40):
        notify_flow("shop", "order-7", "scanned", number)
    postroom.drain()
    assert sum(not changes for _, _, changes in calls) < 5 * 40
    queue_json_publish("shop", 7, event_id="order-7")
    postroom.drain()
    assert event_status("shop", "order-7").result == [*range(40)]


def test_a_flow_whose_event_is_gone_is_taken_over(postroom: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    @flow("shop", backoff=0)
    def sell(run: Run, order: int) -> None:
        run.step(note, "pay")

    started = results("shop")
    started.add("order-7", "", 0, FlowState.RUNNING, "@5.0", b"null")
    queue_json_publish("shop", 7, event_id="order-7")
    monkeypatch.setattr("postroom.extensions.flows.journal.STALL_TIMEOUT", 0.0)
    postroom.drain()
    assert done == ["pay"]


def test_a_flow_is_not_taken_over_within_its_backoff(postroom: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    @flow("shop", backoff=86_400)
    def sell(run: Run, order: int) -> None:
        run.step(note, "pay")

    results("shop").add("order-7", "", 0, FlowState.RUNNING, "@5.0", b"null")
    queue_json_publish("shop", 7, event_id="order-7")
    monkeypatch.setattr("postroom.extensions.flows.journal.STALL_TIMEOUT", 0.0)
    postroom.advance(3 * 3600)
    assert done == []


def test_an_async_flow_catches_the_timeout_of_its_wait(postroom: Room) -> None:
    @flow("patient")
    async def patient(run: AsyncRun) -> str:
        try:
            return await run.wait_for("paid", timeout=60)
        except TimeoutError:
            return "unpaid"

    event = queue_json_publish("patient", None)
    postroom.drain()
    assert event_status("patient", event).result == "unpaid"


def test_a_flow_is_started_like_a_job(postroom):
    @flow
    def sell(run: Run, order: int = 5) -> int:
        return order

    @flow(timeout=60)
    async def sweep(run: AsyncRun) -> str:
        return "swept"

    ids = [sell.enqueue(1), sell.enqueue(order=2), sell.with_options(delay=9).enqueue(), *sell.enqueue_many([3, 4])]
    assert (sell.queue.name, sweep.queue.name, sell.status(ids[2]).state) == ("sell", "sweep", "delayed")
    assert [sell.result(each) for each in ids] == [1, 2, 5, 3, 4]
    assert sweep.result(asyncio.run(sweep.aenqueue())) == "swept"
    with pytest.raises(WrongPayload, match=r"flow 'sell' takes one payload \(order\): .* to with_options"):
        sell.enqueue(1, delay=9)
    with pytest.raises(WrongPayload, match="flow 'sweep' takes no payload"):
        sweep.enqueue(1)
    with pytest.raises(WrongPayload, match="does not match int"):
        sell.enqueue("one")


def test_the_unfinished_flows_of_a_deleted_function_are_removed(postroom, monkeypatch):
    @flow("shop")
    def sell(run: Run, order: int) -> None:
        run.wait_for("paid")

    queue_json_publish("shop", 1)
    postroom.drain()
    monkeypatch.setattr("postroom.core.queues.registry.queues", list)
    leftovers = find_leftovers(broker(), "shop")
    assert "1 unfinished flow" in str(leftovers)
    remove_leftovers(broker(), leftovers)
    assert not count_flows(broker(), ["shop"])
    assert not [queue for queue in broker().queues() if queue.startswith("shop")]


def test_many_suspensions_do_not_flood_the_log(postroom, caplog):
    @flow("crowd")
    def invite(run: Run, guest: int) -> None:
        run.wait_for("accepted")

    caplog.set_level("INFO", "postroom")
    for guest in range(30):
        queue_json_publish("crowd", guest)
    postroom.drain()
    assert 10 <= caplog.text.count("is suspended") <= 20  # A new minute may begin.
    assert "postroom flows crowd lists them" in caplog.text
