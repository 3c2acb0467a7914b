"""Each broker agrees with a simple model through generated sequences of operations."""

import os
import sys
import time
import traceback
from typing import Any

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from postroom.base.wire import headers as wire_headers
from postroom.base.wire.message import Message
from postroom.brokers.interface.dead_letters import SweepAction
from postroom.brokers.session import Delivery
from testbed.waiting import eventually
from tests import long_runs
from tests.brokers.conformance.model import ACK_LATENCY, Model
from tests.brokers.conformance.site import Site, ids, letters, message, new_queue

DELAYS = st.sampled_from([0.0, 0.0, 0.2])
ANY = st.integers(0, 10**6)


class History(RuleBasedStateMachine):
    """One queue, one consumer at a time, and a model of them. ``site`` is set by a subclass.

    No precondition depends on what has been delivered. That varies with timing, and Hypothesis requires that the same
    choices enable the same rules."""

    site: Site

    @initialize(count=st.integers(0, 8))
    def begin(self, count: int) -> None:
        self.queue = new_queue()
        self.model = Model(self.site)
        self.broker = self.site.broker()
        self.broker.declare(self.queue)
        self.consumer = self.site.killable_consumer()
        self.in_hand: list[Delivery] = []
        self.paused = False
        self.told_paused = 0
        self.replaced = 0.0
        self.publish(count, 0)

    @rule(count=st.integers(1, 4), delay=DELAYS)
    def publish(self, count: int, delay: float) -> None:
        events = [message(number, mine=number) for number in range(count)]
        self.model.published(events, delay, time.time())
        self.broker.publish(self.queue, events, delay, 30)

    @rule(count=st.integers(1, 4))
    def take(self, count: int) -> None:
        if self.paused:
            self.consumer.subscribe(self.queue, 10)
            self.told_paused += 1
            self.consumer.wait_paused(self.queue, self.told_paused)
            assert not self.consumer.rest(), "delivered while paused"
            self.leave()
        else:
            expected = min(count, self.model.certainly_ready())
            held_before = len(self.in_hand)
            # Room enough, however the broker counts what is in hand against a new limit.
            prefetch = 2 * (held_before + count)
            self.consumer.subscribe(self.queue, prefetch)
            self.observe(self.consumer.next(self.queue, expected) if expected else [])
            self.leave()
            delivered = len(self.in_hand) - held_before
            self.model.unsubscribed(prefetch - delivered, time.time())

    @rule(which=ANY)
    def ack(self, which: int) -> None:
        if not self.in_hand:
            return
        delivery = self.pick(which)
        self.consumer.ack([delivery])
        self.model.acknowledged(delivery, time.time())

    @rule(which=ANY, delay=DELAYS)
    def reschedule(self, which: int, delay: float) -> None:
        if not self.in_hand:
            return
        delivery = self.pick(which)
        attempts = wire_headers.number(delivery.message.headers, wire_headers.ATTEMPTS) + 1
        headers = wire_headers.rescheduled(delivery.message.headers, attempts=attempts)
        self.model.rescheduled(delivery, headers, delay, time.time())
        assert self.consumer.reschedule(delivery, headers, delay)
        self.replaced = time.time()

    @rule(which=ANY, count=st.integers(1, 3))
    def bury(self, which: int, count: int) -> None:
        for _ in range(min(count, len(self.in_hand))):
            delivery = self.pick(which)
            headers = wire_headers.rescheduled(delivery.message.headers, attempts=2, died=1.5, reason="history")
            self.model.buried(delivery, headers)
            assert self.consumer.bury(delivery, headers)
        self.replaced = time.time()

    @rule(count=st.integers(1, 3))
    def give_back(self, count: int) -> None:
        if not self.in_hand:
            return
        given, self.in_hand = self.in_hand[-count:], self.in_hand[:-count]
        self.consumer.give_back(given)
        self.model.given_back(given)
        self.until_given_back()

    @rule()
    def crash(self) -> None:
        if not self.in_hand:
            return
        if not self.site.capabilities.keeps_positions:
            # A crash too soon rightly leaves two, and nothing shows when it is late enough.
            time.sleep(max(0.0, self.replaced + ACK_LATENCY - time.time()))
        self.consumer.crash()
        self.in_hand.clear()
        self.model.crashed(time.time())
        self.consumer = self.site.killable_consumer()
        self.told_paused = 0
        self.until_ready()

    @rule(limit=st.integers(1, 10))
    def peek(self, limit: int) -> None:
        self.model.peeked(ids(self.broker.peek(self.queue, limit)), limit)
        self.until_ready()

    @rule()
    def purge(self) -> None:
        self.until_ready()
        if not self.site.capabilities.deletes_events:
            self.until_all_are_ready()
        least, most = self.model.certainly_ready(), self.model.most_waiting()
        purged = self.broker.purge(self.queue)
        if self.site.capabilities.deletes_events:
            least = self.model.waiting()
        assert least <= purged <= most, f"purged {purged}, which should be {least} to {most}"
        self.model.purged()

    @precondition(lambda self: not self.paused)
    @rule()
    def pause(self) -> None:
        self.broker.pause(self.queue)
        self.paused = True

    @precondition(lambda self: self.paused)
    @rule()
    def resume(self) -> None:
        self.broker.resume(self.queue)
        self.paused = False

    @rule()
    def restart(self) -> None:
        """The process that publishes and controls is another one."""
        self.broker.close()
        self.broker = self.site.broker()

    @rule(fates=st.lists(st.sampled_from(SweepAction), min_size=1, max_size=4))
    def sweep_dead(self, fates: list[SweepAction]) -> None:
        seen: list[Message] = []

        def judge(letter: Message) -> SweepAction:
            seen.append(letter)
            return fates[len(seen) % len(fates)]

        tally = self.broker.sweep_dead(self.queue, judge)
        assert ids(seen) == self.model.dead, "not all dead letters, or not oldest first"
        met = [fates[(place + 1) % len(fates)] for place in range(len(seen))]
        assert tally == {fate: met.count(fate) for fate in SweepAction}
        for letter, fate in zip(seen, met, strict=True):
            self.model.swept(letter, fate)

    @invariant()
    def the_dead_are_counted(self) -> None:
        if hasattr(self, "model") and self.site.name != "rabbitmq":  # there each look costs a connection
            assert self.broker.figures(self.queue).dead == len(self.model.dead)

    def teardown(self) -> None:
        """Every event of the model is delivered, once, or is dead; and nothing else is."""
        if isinstance(sys.exception(), Exception):
            traceback.print_exc()  # Hypothesis hides the error if the same steps have passed before.
        if not hasattr(self, "model"):
            return
        try:
            if self.paused:
                self.resume()
            self.until_all_are_ready()
            self.consumer.close()
            self.in_hand.clear()
            self.model.closed()
            last = self.consumer = self.site.killable_consumer()
            # What was acknowledged in the moment of a crash is gone, or is among them.
            self.observe(last.take(self.queue, self.model.waiting(), prefetch=500))
            self.observe(last.rest())
            self.model.assert_none_lost()
            assert ids(letters(self.broker, self.queue)) == self.model.dead
            last.ack(self.in_hand)
        finally:
            self.site.close()

    def pick(self, which: int) -> Delivery:
        return self.in_hand.pop(which % len(self.in_hand))

    def observe(self, deliveries: list[Delivery]) -> None:
        for delivery in deliveries:
            self.model.delivered(delivery, time.time())
        self.in_hand += deliveries

    def leave(self) -> None:
        """Unsubscribes, and sees to what came until then."""
        self.consumer.unsubscribe(self.queue)
        self.until_given_back()

    def until_given_back(self) -> None:
        """Waits until the consumer holds only what the model knows of, because a crash counts for all that it holds.

        The number of ready events cannot show that while some are delayed. But a database session runs its commands
        in order: the first note follows its last claim, and the second follows the return of that claim."""
        self.until_ready()
        if self.in_hand and self.site.capabilities.keeps_positions:
            delivery = self.in_hand[0]
            for _ in range(2):
                assert self.consumer.note(delivery, delivery.message.headers)

    def until_ready(self) -> None:
        """Until the broker says that what must be ready is."""
        eventually(lambda: self.ready() >= self.model.certainly_ready(), "ready is what must be")

    def until_all_are_ready(self) -> None:
        eventually(lambda: self.ready() >= self.model.waiting(), "all that wait are ready")

    def ready(self) -> int:
        ready = self.broker.figures(self.queue).ready
        # A delivery may have been on its way while the consumer left.
        self.observe(self.consumer.rest())
        return ready


def run(site: Site, examples: dict[str, int], **options: Any) -> None:
    """``examples``: how many histories, by broker."""
    if site.name not in examples:
        pytest.skip("on this broker each crash would take as long as a lease")
    machine = type("HistoryOf" + site.name.title(), (History,), {"site": site})
    checks = [HealthCheck.too_slow, HealthCheck.data_too_large, HealthCheck.filter_too_much]
    run_state_machine_as_test(
        machine,
        settings=settings(deadline=None, suppress_health_check=checks, max_examples=examples[site.name], **options),
    )


@pytest.mark.medium
def test_any_short_history_loses_nothing(site: Site) -> None:
    # Shrinking a failure takes minutes, in which the test would time out.
    phases = [Phase.explicit, Phase.generate]
    examples = {"memory": 20, "sqlite": 5, "rabbitmq": 1, "postgresql": 2}
    run(site, examples, stateful_step_count=25, phases=phases, derandomize="CI" in os.environ)


@pytest.mark.slow  # test_any_short_history_loses_nothing is its short form
@pytest.mark.timeout(1200)
def test_any_history_loses_nothing(site: Site) -> None:
    examples = {
        "memory": long_runs.size(40, 300),
        "sqlite": long_runs.size(8, 100),
        "rabbitmq": long_runs.size(2, 40),
        "postgresql": long_runs.size(4, 30),
    }
    phases = [phase for phase in Phase if phase is not Phase.shrink or site.name != "rabbitmq"]
    run(site, examples, stateful_step_count=60, phases=phases)
