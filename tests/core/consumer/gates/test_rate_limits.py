"""The limits of a queue, as its consumer counts them."""

from collections import deque
from heapq import heappop, heappush
from itertools import count

import pytest

from postroom.base.policy.key_rules import Throttle
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.brokers.session import Delivery
from postroom.core.consumer.gates import rate_limits
from postroom.core.consumer.gates.rate_limits import RateLimits
from postroom.core.consumer.state.in_flight import InFlightEvent


class Clock:
    now = 1000.0

    def monotonic(self) -> float:
        return self.now


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(rate_limits, "time", clock)
    return clock


def event(key: str | int = "") -> InFlightEvent:
    return InFlightEvent(Delivery("q", Message("id", b"1", {h.LIMIT_KEY: key}, 0.0), 0, 0))


def test_a_higher_rate_applies_at_once(clock: Clock) -> None:
    limits = RateLimits(Throttle(interval=17_280))
    assert limits.start_next([event()], [], [])
    limits.change(Throttle(interval=0.6))
    clock.now += 0.6
    assert limits.start_next([event()], [], [])


def test_a_reload_keeps_the_wait_of_a_rate_that_was_changed_and_changed_back(clock: Clock) -> None:
    limits = RateLimits(Throttle(interval=10))
    limits.count_start(event())
    limits.change(Throttle(interval=1))
    limits.change(Throttle(interval=10))
    clock.now += 60
    limits.count_start(event())
    limits.change(Throttle(interval=10))
    clock.now += 5
    assert limits.start_next([event()], [], []) == []
    clock.now += 5
    assert limits.start_next([event()], [], [])


def test_foreign_events_whose_keys_are_not_text_share_one_limit(clock: Clock) -> None:
    limits = RateLimits(Throttle(at_once=1, by_key=True))
    assert limits.start_next([event(8)], [event(7)], []) == []
    assert limits.start_next([event("8")], [event(7)], [])


@pytest.mark.parametrize(("interval", "group_size"), [(0.1, 1), (0.001, 20)])
def test_an_executor_that_starts_late_gets_no_further_events(clock: Clock, interval: float, group_size: int) -> None:
    """Or all of them would start when it goes on. It holds only those that may start together."""
    limits = RateLimits(Throttle(interval=interval))
    late: list[InFlightEvent] = []
    for _ in range(100):
        late += limits.start_next([event() for _ in range(50)], late, late, max_events=50)
        clock.now += interval
    assert group_size <= len(late) <= group_size + 1
    assert limits.start_next([event() for _ in range(50)], late, [], max_events=50)[group_size:] == []
    clock.now += 0.1
    assert limits.start_next([event()], late, [])


def test_an_event_that_becomes_due_right_after_it_was_refused_is_tried_again(clock: Clock) -> None:
    """Nothing else may happen that makes the consumer look at the queue."""
    limits, waiting = RateLimits(Throttle(interval=1.0)), [event()]
    assert limits.start_next([event()], [], [])
    clock.now += 0.9
    assert limits.start_next(waiting, [], []) == []
    clock.now += 0.2
    assert limits.due_in(waiting) == 0
    assert limits.start_next(waiting, [], [])


def test_one_slow_event_sends_no_others_away(clock: Clock) -> None:
    limits = RateLimits(Throttle(at_once=1))
    assert limits.choose_postponements([event() for _ in range(100)], 60.0, 1) == []


def test_the_rate_says_how_long_events_wait_in_the_broker(clock: Clock) -> None:
    limits = RateLimits(Throttle(interval=10, by_key=True))
    waiting = [event() for _ in range(6)]
    assert [seconds for _, seconds in limits.choose_postponements(waiting, None, 4)] == [40, 50]


@pytest.mark.parametrize(("interval", "taken"), [(0.6, 54), (0.01, 256), (60, 4)])
def test_a_rate_for_all_leaves_later_events_in_the_queue(clock: Clock, interval: float, taken: int) -> None:
    limits = RateLimits(Throttle(interval=interval))
    assert limits.prefetch(4) == taken
    assert limits.choose_postponements([event() for _ in range(taken)], None, 4) == []


def test_nothing_is_held_for_longer_than_rabbitmq_allows(clock: Clock) -> None:
    limits = RateLimits(Throttle(interval=17_280))
    assert [seconds for _, seconds in limits.choose_postponements([event(), event()], None, 4)] == [3600]


def test_a_key_with_a_large_backlog_leaves_room_for_others(clock: Clock) -> None:
    limits = RateLimits(Throttle(at_once=1, by_key=True))
    waiting = [event("7") for _ in range(250)] + [event("8")]
    postponements = limits.choose_postponements(waiting, None, 4)
    assert len(postponements) == 250 - rate_limits.MAX_SHARE
    assert {seconds <= 2 for _, seconds in postponements} == {True}


@pytest.mark.parametrize(
    ("throttle", "keys", "count", "mean", "age", "kept"),
    [
        pytest.param(Throttle(interval=0.002, by_key=True), 4, 1024, 0.001, 5, 1024, id="high rates"),
        pytest.param(Throttle(interval=0.1, by_key=True), 100, 2000, 0.01, 5, 2000, id="many keys"),
        pytest.param(Throttle(interval=0.1, by_key=True), 12, 256, 0.01, 0.5, 256, id="a new backlog"),
        pytest.param(Throttle(interval=1, by_key=True), 1, 256, 0.01, 0.5, 31, id="a new backlog at a low rate"),
        pytest.param(Throttle(interval=0.1, by_key=True), 1, 256, 0.01, 5, 64, id="one crowded key"),
        pytest.param(Throttle(interval=0.002, by_key=True), 1, 256, 1.0, 5, 64, id="slow jobs"),
        pytest.param(Throttle(at_once=1, interval=0.002, by_key=True), 1, 256, 0.001, 0.5, 64, id="a limit"),
    ],
)
def test_only_a_backlog_that_moves_slowly_is_postponed(
    clock: Clock, throttle: Throttle, keys: int, count: int, mean: float, age: float, kept: int
) -> None:
    waiting = [event(str(number % keys)) for number in range(count)]
    assert count - len(RateLimits(throttle).choose_postponements(waiting, mean, 20, clock.now - age)) == kept


@pytest.mark.parametrize(
    ("interval", "keys", "singly"), [(0.001, "aaaa", False), (1, "abcd", False), (1, "ab", True), (1, "aabc", True)]
)
def test_only_a_high_rate_or_many_keys_start_in_groups(interval: float, keys: str, singly: bool) -> None:
    assert RateLimits(Throttle(interval=interval, by_key=True)).starts_singly(map(event, keys)) is singly


def test_several_busy_customers_leave_room_for_others(clock: Clock) -> None:
    waiting = [event(str(number % 4)) for number in range(rate_limits.MAX_PREFETCH)]
    postponements = RateLimits(Throttle(at_once=1, by_key=True)).choose_postponements(waiting, None, 20)
    assert len(waiting) - len(postponements) < rate_limits.CROWDED_BACKLOG


def test_a_key_with_a_large_backlog_does_not_leave_the_queue_idle(clock: Clock) -> None:
    limits, mean, slots = RateLimits(Throttle(at_once=2, by_key=True)), 0.01, 4
    ready = deque(event("7") for _ in range(3000))
    delayed: list[tuple[float, int, InFlightEvent]] = []
    waiting: list[InFlightEvent] = []
    numbers, done, began = count(), 0, clock.now
    while done < 3000:
        while delayed and delayed[0][0] <= clock.now:
            ready.append(heappop(delayed)[2])
        while ready and len(waiting) < limits.prefetch(slots):
            waiting.append(ready.popleft())
        for each, seconds in limits.choose_postponements(waiting, mean, slots):
            waiting.remove(each)
            headers = each.delivery.message.headers
            headers[h.PUT_OFF] = h.number(headers, h.PUT_OFF) + 1
            heappush(delayed, (clock.now + seconds, next(numbers), each))
        done += len(waiting[:2])
        del waiting[:2]
        clock.now += mean
    assert clock.now - began < 1.2 * 3000 / 2 * mean


def test_suspects_run_within_the_limit() -> None:
    limits = RateLimits(Throttle(at_once=2, by_key=True))
    assert limits.has_room(event("7"), [event("7"), event("8"), event("8")])
    assert not limits.has_room(event("7"), [event("7"), event("7")])


def test_a_suspect_counts_for_the_rate_and_waits_for_it_a_moment(clock: Clock) -> None:
    limits = RateLimits(Throttle(interval=0.5))
    limits.count_start(event())
    assert not limits.has_room(event(), [])
    assert limits.start_next([event()], [], []) == []
    clock.now += 0.5
    assert limits.has_room(event(), [])
    slow = RateLimits(Throttle(interval=3600))
    slow.count_start(event())
    assert slow.has_room(event(), [])
