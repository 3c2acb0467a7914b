"""Pause, peek, purge, the dead letters and the figures."""

import threading
import time

import pytest

from postroom.base.policy.report import ConsumerReport, HeldEventReport
from postroom.base.wire import headers as wire_headers
from postroom.base.wire.event import Progress
from postroom.base.wire.message import Message, new_id
from postroom.base.wire.reserved_names import ALL_QUEUES
from postroom.base.wire.states import EventState
from postroom.brokers.base import Broker
from postroom.brokers.interface.dead_letters import SweepAction
from postroom.brokers.interface.inspection import Figures, InspectedEvent, MissingQueue
from postroom.brokers.questions import CancelMode
from testbed.waiting import TIMEOUT, eventually
from tests.brokers.conformance.site import Site, ids, letters, message, messages, new_queue


@pytest.mark.medium
def test_a_pause_stops_every_consumer_and_a_resume_starts_them(site: Site, broker: Broker, queue: str) -> None:
    broker.declare(queue)  # a subscription declares it only in the background
    consumers = [site.consumer(), site.killable_consumer()]
    for consumer in consumers:
        consumer.subscribe(queue, 5)
    other = queue + ".other"
    consumers[0].subscribe(other, 5)
    eventually(lambda: broker.figures(queue).consumers == 2, "both consume")
    start = time.monotonic()
    broker.pause(queue)
    for consumer in consumers:
        consumer.wait_paused(queue)
    assert time.monotonic() - start < 30, "that is a poll"
    assert broker.figures(queue).paused
    broker.publish(queue, sent := messages(3), 0, 30)
    broker.publish(other, messages(1), 0, 30)
    assert len(consumers[0].next(other, 1)) == 1  # only the one queue is paused
    assert broker.figures(queue).ready == 3
    assert not [*consumers[0].rest(), *consumers[1].rest()]
    broker.resume(queue)
    assert not broker.figures(queue).paused
    for consumer in consumers:
        consumer.wait_resumed(queue)
    delivered_ids: list[str] = []

    def all_there() -> bool:
        delivered_ids.extend(ids(consumers[0].rest() + consumers[1].rest()))
        return len(delivered_ids) == 3

    eventually(all_there, "the three are delivered")
    assert sorted(delivered_ids) == sorted(ids(sent))


def test_a_hold_stops_every_consumer_and_is_never_shortened(site, broker, queue):
    if not broker.keeps_lines:
        pytest.skip("the consumer keeps the hold")
    holder = site.consumer()
    other = site.consumer()
    broker.publish(queue, messages(1), 0, 30)
    holder.subscribe(queue, 1)
    (delivery,) = holder.next(queue, 1)
    other.subscribe(queue, 1)
    holder.hold(delivery, 3600)
    holder.hold(delivery, 0.001)
    holder.give_back([delivery])
    other.wait_paused(queue)
    eventually(lambda: broker.figures(queue).ready == 1, "it is given back")
    figures = broker.figures(queue)
    assert figures.held_for > 3000
    assert not figures.paused
    assert not [*holder.rest(), *other.rest()]
    broker.resume(queue)
    assert not broker.figures(queue).held_for
    eventually(lambda: [*holder.rest(), *other.rest()], "it is delivered again")


def test_many_queues_are_counted_at_once(broker: Broker, queue: str) -> None:
    names = [f"{queue}.{number}" for number in range(30)]
    for number, name in enumerate(names[:5]):
        broker.publish(name, messages(number + 1), 0, 30)
    all_figures = broker.all_figures(names)
    assert list(all_figures) == names
    assert [its.ready for its in all_figures.values() if isinstance(its, Figures)][:5] == [1, 2, 3, 4, 5]
    # Those that do not exist are empty, or the error of each says so.
    rest = list(all_figures.values())[5:]
    assert all(isinstance(its, MissingQueue) or (isinstance(its, Figures) and not its.ready) for its in rest)


def test_a_pause_outlives_restarts_and_meets_new_consumers(site: Site, queue: str) -> None:
    first = site.broker()
    first.declare(queue)
    first.pause(queue)
    first.pause(queue)  # once more is the same
    first.close()
    second = site.broker()
    assert second.figures(queue).paused
    second.publish(queue, sent := messages(2), 0, 30)
    consumer = site.consumer(second)
    consumer.subscribe(queue, 5)
    consumer.wait_paused(queue)
    assert not consumer.rest()
    assert second.figures(queue).ready == 2
    second.resume(queue)
    second.resume(queue)
    consumer.wait_resumed(queue)
    assert ids(consumer.next(queue, 2)) == ids(sent)


def test_a_pause_of_all_queues_meets_new_ones_and_leaves_own_pauses(site: Site, broker: Broker, queue: str) -> None:
    own, later = new_queue(), new_queue()
    broker.declare(queue)
    broker.declare(own)
    broker.pause(own)
    consumer = site.consumer()
    consumer.subscribe(queue, 5)
    eventually(lambda: broker.figures(queue).consumers == 1, "it consumes")
    broker.pause(ALL_QUEUES)
    try:
        consumer.wait_paused(queue)
        newcomer = site.consumer()
        broker.publish(later, sent_later := messages(1), 0, 30)
        newcomer.subscribe(later, 5)
        newcomer.wait_paused(later)
        broker.resume(queue)
        broker.publish(queue, sent := messages(2), 0, 30)
        assert [broker.figures(name).paused for name in (queue, later)] == [True, True]
        assert [broker.is_paused(name) for name in (ALL_QUEUES, own, queue)] == [True, True, False]
        assert ALL_QUEUES not in broker.queues()
        assert not [*consumer.rest(), *newcomer.rest()]
    finally:
        broker.resume(ALL_QUEUES)
    assert ids(consumer.next(queue, 2)) == ids(sent)
    assert ids(newcomer.next(later, 1)) == ids(sent_later)
    assert [broker.figures(name).paused for name in (queue, own)] == [False, True]


def test_each_subscription_to_a_paused_queue_is_notified(site: Site, broker: Broker, queue: str) -> None:
    broker.declare(queue)
    broker.pause(queue)
    consumer = site.consumer()
    for times in (1, 2):
        consumer.subscribe(queue, 5)
        consumer.wait_paused(queue, times)
        consumer.unsubscribe(queue)
    broker.resume(queue)
    broker.publish(queue, messages(1), 0, 30)
    assert len(consumer.take(queue, 1)) == 1


def test_events_held_at_a_pause_can_be_settled(site: Site, broker: Broker, queue: str) -> None:
    broker.publish(queue, messages(5), 0, 30)
    consumer = site.consumer()
    deliveries = consumer.take(queue, 4)
    broker.pause(queue)
    consumer.wait_paused(queue)
    consumer.ack(deliveries[:1])
    consumer.give_back(deliveries[1:2])
    assert consumer.reschedule(deliveries[2], wire_headers.rescheduled({}), 0)
    assert consumer.bury(deliveries[3], {})
    eventually(lambda: broker.figures(queue).ready == 3, "three wait: the one given back, the copy, the fifth")
    assert broker.figures(queue).dead == 1
    assert not consumer.rest()
    broker.resume(queue)
    assert len(consumer.next(queue, 3)) == 3


def test_peek_consumes_nothing_and_keeps_the_order(site: Site, broker: Broker, queue: str) -> None:
    broker.declare(queue)
    assert broker.peek(queue, 5) == []
    broker.publish(queue, sent := messages(20), 0, 30)
    for limit in (1, 5, 50):
        looked = broker.peek(queue, limit)
        assert ids(looked) == ids(sent[:limit])
        assert looked[0].body == sent[0].body
        eventually(lambda: broker.figures(queue).ready == 20, "all are ready")
    deliveries = site.consumer().take(queue, 20)
    assert ids(deliveries) == ids(sent)
    assert not any(delivery.returns for delivery in deliveries) or not site.capabilities.shows_events


def test_browsing_reads_each_state_and_can_stop_early(site: Site, broker: Broker, queue: str) -> None:
    def browse(state: EventState, most: int = 9999) -> list[InspectedEvent]:
        seen: list[InspectedEvent] = []

        def visit(event: InspectedEvent) -> bool:
            seen.append(event)
            return len(seen) == most

        broker.browse(queue, state, visit)
        return seen

    broker.declare(queue)
    assert browse(EventState.READY) == []
    bury(site, broker, queue, dead := messages(3))
    broker.publish(queue, sent := messages(600), 0, 30)
    broker.publish(queue, later := messages(3), 3600, 30)
    site.consumer().take(queue, 2)
    seen = browse(EventState.READY)
    assert [each.message.id for each in seen if each.state is EventState.READY] == ids(sent[2:])
    held = [each.message.id for each in seen if each.state is EventState.IN_HAND]
    assert held == (ids(sent[:2]) if site.capabilities.shows_events else [])
    assert {each.message.id for each in browse(EventState.DELAYED)} == set(ids(later))
    assert [each.message.id for each in browse(EventState.DEAD, 2)] == ids(dead[:2])
    eventually(lambda: broker.figures(queue).dead == 3, "all dead letters are still there")
    unwanted = ids([sent[0], sent[2], sent[599], later[0], later[2]])
    if site.other_processes:
        assert broker.cancel_many(queue, lambda event: event.id in unwanted) == 4  # the first is in hand
        eventually(lambda: broker.figures(queue).ready == 596, "the other ready events are still there")
        seen = browse(EventState.READY) + browse(EventState.DELAYED)
        waiting = [each.message.id for each in seen if each.state is not EventState.IN_HAND]
        assert waiting == ids([*sent[3:599], later[1]])


def test_purge_spares_what_is_in_hand(site: Site, broker: Broker, queue: str) -> None:
    broker.declare(queue)
    assert broker.purge(queue) == 0
    broker.publish(queue, messages(12), 0, 30)
    broker.publish(other := queue + ".other", messages(1), 0, 30)
    consumer = site.consumer()
    deliveries = consumer.take(queue, 5)
    consumer.unsubscribe(queue)
    assert broker.purge(queue) == 7
    assert broker.figures(queue).ready == 0
    assert broker.figures(other).ready == 1
    consumer.ack(deliveries[:2])
    consumer.close()
    eventually(lambda: broker.figures(queue).ready == 3, "those in hand came back")
    assert ids(broker.peek(queue, 9)) == ids(deliveries[2:])


def test_purge_takes_delayed_events(site: Site, broker: Broker, queue: str) -> None:
    broker.publish(queue, messages(3), 0.5, 30)
    broker.publish(queue, messages(2), 0, 30)
    assert broker.purge(queue) == 5
    broker.publish(queue, [last := message()], 0.6, 30)
    assert ids(site.consumer().take(queue, 1)) == [last.id]  # the delayed ones would have come before it


def bury(site: Site, broker: Broker, queue: str, events: list[Message]) -> None:
    """Makes dead letters of these, with headers as a death leaves them."""
    broker.publish(queue, events, 0, 30)
    consumer = site.consumer()
    for delivery in consumer.take(queue, len(events), prefetch=500 if len(events) > 500 else len(events)):
        headers = wire_headers.rescheduled(delivery.message.headers, attempts=3, died=1.5, reason="test", host="h")
        assert consumer.bury(delivery, headers)
    consumer.close()


def test_delayed_events_are_cancelled_by_their_id_and_a_condition(site: Site, broker: Broker, queue: str) -> None:
    broker.declare(queue)
    events = [Message("a", b"1", {}, 1.0), Message("a", b"2", {}, 2.0), Message("b", b"3", {}, 1.0)]
    broker.publish(queue, events, 3600, 30)
    assert broker.cancel_delayed(queue, "a", lambda event: event.published < 2) == 1
    left: list[bytes] = []
    broker.browse(queue, EventState.DELAYED, lambda event: bool(left.append(event.message.body)))
    assert sorted(left) == [b"2", b"3"]


def test_each_dead_letter_meets_its_fate(site: Site, broker: Broker, queue: str) -> None:
    broker.declare(queue)
    assert broker.sweep_dead(queue, lambda letter: SweepAction.DROP) == {
        SweepAction.KEEP: 0,
        SweepAction.REQUEUE: 0,
        SweepAction.DROP: 0,
    }
    sent = [message(number, mine=number) for number in range(9)]
    bury(site, broker, queue, sent)
    assert broker.figures(queue).dead == 9
    seen: list[Message] = []
    fates = [SweepAction.KEEP, SweepAction.REQUEUE, SweepAction.DROP]

    def judge(letter: Message) -> SweepAction:
        seen.append(letter)
        return fates[len(seen) % 3]

    assert broker.sweep_dead(queue, judge) == {SweepAction.KEEP: 3, SweepAction.REQUEUE: 3, SweepAction.DROP: 3}
    assert ids(seen) == ids(sent)  # oldest first
    assert all(
        letter.headers[wire_headers.REASON] == "test" and letter.headers[wire_headers.ATTEMPTS] == 3
        for letter in seen
    )
    eventually(lambda: broker.figures(queue).dead == 3, "the kept ones are there")
    deliveries = site.consumer().take(queue, 3)
    assert ids(deliveries) == ids(sent[0::3])
    for delivery in deliveries:
        headers = delivery.message.headers
        assert headers == {"mine": headers["mine"], wire_headers.GENERATION: 2}  # its past is forgotten
        assert delivery.returns == 0
    assert ids(letters(broker, queue)) == ids(sent[2::3])
    eventually(lambda: broker.figures(queue).dead == 3, "the kept ones are there")
    assert broker.purge_dead(queue) == 3
    assert broker.figures(queue).dead == 0
    assert broker.purge_dead(queue) == 0


def test_one_dead_letter_is_found_by_its_id(site: Site, broker: Broker, queue: str) -> None:
    sent = [message(number, mine=number) for number in range(3)]
    bury(site, broker, queue, sent)
    letter = broker.dead_letter(queue, sent[1].id)
    assert letter is not None
    assert (letter.id, letter.body, letter.headers["mine"]) == (sent[1].id, sent[1].body, 1)
    assert broker.dead_letter(queue, "other") is None
    assert broker.figures(queue).dead == 3


def test_a_sweep_survives_a_judge_that_raises(site: Site, broker: Broker, queue: str) -> None:
    bury(site, broker, queue, messages(3))

    def judge(letter: Message) -> SweepAction:
        raise RuntimeError("the judge is ill")

    with pytest.raises(RuntimeError, match="the judge is ill"):
        broker.sweep_dead(queue, judge)
    eventually(lambda: broker.figures(queue).dead == 3, "all letters are there")
    assert broker.sweep_dead(queue, lambda letter: SweepAction.REQUEUE)[SweepAction.REQUEUE] == 3
    assert broker.figures(queue).ready == 3


@pytest.mark.medium
def test_two_thousand_dead_letters_are_swept(site: Site, broker: Broker, queue: str) -> None:
    count = 2000
    sent = messages(count)
    broker.publish(queue, sent, 0, 30)
    consumer = site.consumer()
    deliveries = consumer.take(queue, count)
    consumer.bury_all(deliveries, wire_headers.rescheduled({}, died=1.5, reason="test"))
    consumer.close()
    assert broker.figures(queue).dead == count
    number = iter(range(count))
    tally = broker.sweep_dead(queue, lambda letter: SweepAction.REQUEUE if next(number) % 2 else SweepAction.KEEP)
    assert tally == {SweepAction.KEEP: count // 2, SweepAction.REQUEUE: count // 2, SweepAction.DROP: 0}
    eventually(lambda: broker.figures(queue).dead == count // 2, "half of them are kept")
    assert broker.figures(queue).ready == count // 2
    assert broker.sweep_dead(queue, lambda letter: SweepAction.DROP)[SweepAction.DROP] == count // 2
    assert broker.figures(queue).dead == 0


def test_figures_count_the_events_in_each_state(site: Site, broker: Broker, queue: str) -> None:
    broker.declare(queue)
    broker.declare(queue)
    empty = broker.figures(queue)
    assert (empty.ready, empty.dead, empty.consumers, empty.oldest, empty.paused) == (0, 0, 0, None, False)
    now = time.time()
    events = [Message(f"e{number}", b"1", {}, now) for number in range(7)]
    broker.publish(queue, events, 0, 30)
    broker.publish(queue, messages(2), 60, 30)
    consumer = site.consumer()
    deliveries = consumer.take(queue, 3)
    assert consumer.bury(deliveries[0], {})
    consumer.next(queue, 1)  # in the room that the buried one has left
    eventually(lambda: broker.figures(queue).ready == 3, "three are ready")
    figures = broker.figures(queue)
    assert figures == Figures(
        ready=3,
        in_hand=3 if site.capabilities.counts_exactly else None,
        delayed=2 if site.capabilities.counts_exactly else None,
        dead=1,
        consumers=1,
        oldest=figures.oldest,
        paused=False,
    )
    assert figures.oldest is None or 0 <= figures.oldest < TIMEOUT
    if site.capabilities.lists_queues:
        assert queue in broker.queues()
        assert not [name for name in broker.queues() if name.endswith(".dead")]
    else:
        assert broker.queues() == []


def test_controls_may_be_called_from_any_thread(site: Site, broker: Broker, queue: str) -> None:
    broker.publish(queue, messages(5), 0, 30)
    results: list[int] = []

    def look() -> None:
        for _ in range(3):
            results.append(broker.figures(queue).ready)
            broker.publish(queue, messages(1), 0, 30)

    threads = [threading.Thread(target=look) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(results) == 12
    assert broker.figures(queue).ready == 17


def test_consumers_answer_with_their_reports(site: Site) -> None:
    broker, queue, other = site.broker(), new_queue(), new_queue()
    consumers = [site.consumer(), site.consumer()]
    for number, each in enumerate(consumers):
        each.reports = [report(f"consumer {number}", queue), report(f"consumer {number}", other)]
        each.subscribe(queue, 1)
    broker.declare(queue)
    eventually(lambda: broker.figures(queue).consumers == 2, "both are subscribed")
    began = time.monotonic()
    reports = broker.reports({queue: 2}, TIMEOUT)
    assert time.monotonic() - began < TIMEOUT / 2, "it has not waited for others"
    assert sorted((each.consumer, each.queue) for each in reports) == [("consumer 0", queue), ("consumer 1", queue)]
    assert reports[0].mean == 0.25
    eventually(lambda: len(broker.reports({queue: 3}, 0.5)) == 2, "both have answered in time, and no third")
    assert broker.reports({new_queue(): 1}, 0.2) == []


def test_a_consumer_that_has_unsubscribed_reports_too(site: Site, broker: Broker, queue: str) -> None:
    staying, stopping = site.consumer(), site.consumer()
    staying.reports, stopping.reports = [report("staying", queue)], [report("stopping", queue)]
    for each in (staying, stopping):
        each.subscribe(queue, 1)
    broker.declare(queue)
    eventually(lambda: broker.figures(queue).consumers == 2, "both are subscribed")
    stopping.unsubscribe(queue)
    eventually(lambda: broker.figures(queue).consumers == 1, "one has unsubscribed")
    seconds = TIMEOUT if broker.knows_consumers else 0.5
    eventually(lambda: len(broker.reports({queue: 1}, seconds, everyone=True)) == 2, "both have answered")


def test_consumers_with_the_same_name_are_counted_apart(site: Site, broker: Broker, queue: str) -> None:
    """In two containers, both may have the same host name and process id."""
    for each in [site.consumer() for _ in range(2)]:
        each.reports = [report("the same", queue)]
        each.subscribe(queue, 1)
    eventually(lambda: len(broker.reports({queue: 2}, TIMEOUT)) == 2, "both have answered")


def test_the_consumer_that_has_an_event_is_asked_to_cancel_it(site: Site, broker: Broker, queue: str) -> None:
    broker.publish(queue, sent := messages(4), 0, TIMEOUT)
    holders = [site.consumer() for _ in range(2)]
    for each, (first, second) in [(each, ids(each.take(queue, 2))) for each in holders]:
        each.answers = {(queue, first): True, (queue, second): False}
        assert broker.cancel_in_hand(queue, first, CancelMode.BURY).answer is True
        assert broker.cancel(queue, second, running=False).answer is False
        asked = [(first, CancelMode.BURY), (second, CancelMode.UNSTARTED)]
        assert [(event, how) for _, event, how in each.cancelled if event in (first, second)] == asked
        assert broker.cancel(queue, second, running=True).answer is False
        assert each.cancelled[-1][1:] == (second, CancelMode.ANY)
        assert broker.cancel(queue, first, running=True).answer is True
    assert broker.cancel_in_hand(queue, "unknown", CancelMode.ANY).answer is None
    assert broker.cancel(new_queue(), sent[0].id, running=True).answer is False


@pytest.mark.parametrize("running", [False, True])
def test_a_cancellation_outlasts_the_consumer_that_has_confirmed_it(site, broker, queue, running):
    if not broker.deletes_events:
        pytest.skip("only the consumer can delete an event that it holds")
    broker.publish(queue, sent := messages(2), 0, TIMEOUT)
    lost = site.consumer()
    first, _ = ids(lost.take(queue, 2))
    lost.answers = {(queue, first): True}
    assert broker.cancel(queue, first, running=running).answer is True
    lost.close()  # without an acknowledgement
    assert ids(site.consumer().take(queue, 1)) == ids(sent[1:])


def test_a_cancelled_event_that_waits_is_never_delivered(site: Site, broker: Broker, queue: str) -> None:
    """Neither to a consumer that is there already, nor to one that comes later."""
    present = site.consumer()
    broker.publish(queue, sent := messages(4), 0, TIMEOUT)
    assert ids(present.take(queue, 1)) == ids(sent[:1])
    for event in sent[1:3]:
        assert broker.cancel(queue, event.id, running=False).answer is not False
    present.subscribe(queue, 2)
    assert ids(present.next(queue, 1)) == [sent[3].id]
    broker.publish(queue, later := messages(3), 0, TIMEOUT)
    present.close()
    assert broker.cancel(queue, later[0].id, running=False).answer is not False
    assert sorted(ids(site.consumer().take(queue, 4))) == sorted(ids([sent[0], sent[3], *later[1:]]))


def test_a_cancellation_spares_a_later_event_with_its_id(site: Site, broker: Broker, queue: str) -> None:
    broker.publish(queue, [first := message()], 0, TIMEOUT)
    assert broker.cancel(queue, first.id, running=False).answer is not False
    broker.publish(queue, [Message(first.id, b'"later"', {}, time.time())], 0, TIMEOUT)
    assert [delivery.message.body for delivery in site.consumer().take(queue, 1)] == [b'"later"']


def test_an_event_is_found_wherever_it_is(site: Site, broker: Broker, queue: str) -> None:
    held, dead, ready = sent = messages(3)
    broker.publish(queue, sent, 0, TIMEOUT)
    delayed = Message(new_id(), b"7", {"shop": "7"}, time.time())
    broker.publish(queue, [delayed], 3000, TIMEOUT)
    consumer = site.consumer()
    _, dies = consumer.take(queue, 2)
    consumer.unsubscribe(queue)
    consumer.bury(dies, {wire_headers.REASON: "too old"})
    assert (inspected := broker.find(queue, delayed.id)) is not None
    assert (inspected.state, inspected.message.headers, inspected.message.body) == (
        "delayed",
        {"shop": "7"},
        delayed.body,
    )
    assert 2900 < inspected.due <= 3001
    assert (inspected := broker.find(queue, dead.id)) is not None
    assert (inspected.state, inspected.message.headers) == ("dead", {wire_headers.REASON: "too old"})
    if site.capabilities.shows_events:
        found_in = [(located := broker.find(queue, each.id)) and located.state for each in (held, ready)]
        assert found_in == ["in hand", "ready"]
    assert broker.find(queue, "unknown") is None
    assert broker.find(new_queue(), held.id) is None

    says = HeldEventReport(running=True, attempt=2, error="ValueError: no", progress=Progress(3, 10, "page 3"))
    consumer.answers = {(queue, held.id): says}
    assert broker.look_in_hand(queue, held.id) == says
    assert broker.look_in_hand(queue, delayed.id) is None


def report(consumer: str, queue: str) -> ConsumerReport:
    return ConsumerReport(consumer, queue, 10.0, 1, 0.25, 4.0, 40, 1, 0.5, None)
