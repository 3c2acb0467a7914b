"""The rate limits of named events, against a seeded model of a broker with delays."""

import heapq
import itertools
import math
import random

import pytest

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.core.consumer.gates import task_rates
from postroom.core.consumer.gates.task_rates import TaskRates


class Model:
    """Delivers each due event to a random consumer. A delivery takes a millisecond on average."""

    def __init__(self, interval, backlog, consumers=1, rounded=float, seed=0):
        self.interval, self.rounded, self.random = interval, rounded, random.Random(seed)
        self.consumers = [TaskRates() for _ in range(consumers)]
        self.now, self.waiting, self.starts, self.postponed = 0.0, [], {}, 0
        self.numbers = itertools.count()
        self.publish(backlog)

    def publish(self, count):
        numbers = list(itertools.islice(self.numbers, count))
        for number in numbers:
            heapq.heappush(self.waiting, (self.now, number, {}))
        return numbers

    def run(self, seconds=None):
        end = math.inf if seconds is None else self.now + seconds
        while self.waiting and max(self.now, self.waiting[0][0]) <= end:
            due, number, headers = heapq.heappop(self.waiting)
            self.now = max(self.now, due) + self.random.uniform(0, 0.002)
            message = Message(str(number), b"", headers, float(number))
            if delay := self.random.choice(self.consumers).delay("mail", self.interval, message, self.now):
                heapq.heappush(self.waiting, (self.now + self.rounded(delay), number, {h.PUT_OFF: 1}))
                self.postponed += 1
            else:
                self.starts[number] = self.now
        if seconds is not None:
            self.now = max(self.now, end)
        return self


def keeps_the_rate(model):
    """Returns whether no period has more starts than the rate allows, apart from the burst of one second."""
    leads = [start - number * model.interval for number, start in enumerate(model.starts.values())]
    return all(lead >= most - 1.001 for lead, most in zip(leads, itertools.accumulate(leads, max), strict=True))


ROUNDINGS = pytest.mark.parametrize("rounded", [float, math.ceil], ids=["exact", "as RabbitMQ rounds"])


@ROUNDINGS
@pytest.mark.parametrize(("interval", "backlog"), [(0.1, 1000), (1, 300), (60, 50)])
def test_a_backlog_starts_at_the_rate_and_about_in_order(interval, backlog, rounded):
    model = Model(interval, backlog, rounded=rounded).run()
    assert keeps_the_rate(model)
    assert model.now < 1.1 * backlog * interval
    assert all(abs(place - number) * interval <= 3 for place, number in enumerate(model.starts))


@pytest.mark.medium
@ROUNDINGS
@pytest.mark.parametrize("seed", range(20))
def test_a_purged_backlog_does_not_delay_later_events(seed, rounded):
    draw = random.Random(seed)
    interval = draw.choice([0.1, 1, 6])
    model = Model(interval, draw.choice([600, 2000]), rounded=rounded, seed=seed).run(draw.uniform(0, 100))
    model.waiting.clear()
    later = model.run(draw.choice([0, 1, 30])).publish(draw.choice([1, 20]))
    model.run(len(later) * interval + 8)
    assert model.starts.keys() >= set(later)
    assert keeps_the_rate(model)


@pytest.mark.parametrize("restarts", [False, True], ids=["reload", "restart"])
def test_a_higher_rate_speeds_up_a_backlog(restarts):
    model = Model(60, 1000).run(300)
    model.interval = 0.1
    if restarts:
        model.consumers = [TaskRates()]
    assert len(model.run(210).starts) == 1000


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(3))
def test_more_consumers_speed_up_a_backlog(seed):
    model = Model(1, 1000, seed=seed).run(100)
    model.consumers += [TaskRates(), TaskRates()]
    assert len(model.run(450).starts) == 1000


@pytest.mark.slow
def test_ten_times_the_backlog_is_not_ten_times_the_load():
    def postponed_per_second(backlog):
        model = Model(60, backlog).run(100)
        before = model.postponed
        return (model.run(2000).postponed - before) / 2000

    assert postponed_per_second(1000) < 12
    assert postponed_per_second(10_000) < 24


def test_a_backlog_that_is_too_large_to_remember_starts_at_the_rate(monkeypatch):
    monkeypatch.setattr(task_rates, "MAX_REMEMBERED", 200)
    model = Model(1, 1500).run()
    assert keeps_the_rate(model)
    assert model.now < 1600
    assert model.postponed / model.now < 15


def test_events_that_return_together_after_an_outage_keep_the_rate():
    model = Model(10, 50).run(100)
    model.now += 3600
    assert keeps_the_rate(model.run())
    assert model.now < 3600 + 520


def test_each_name_has_its_own_rate():
    rates, message = TaskRates(), Message("id", b"", {}, 0.0)
    assert [rates.delay(name, 10, message, 0.0) for name in ("mail", "mail", "other")] == [0, 10, 0]
