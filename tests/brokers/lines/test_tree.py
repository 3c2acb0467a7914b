"""Random rules and histories with long lines leave no rows behind. ``test_lines_model.py`` checks which events
start."""

from itertools import count
from random import Random

import pytest

from postroom.base.policy.key_rules import KeyRules, Throttle, Uniqueness
from postroom.base.wire import headers as h
from postroom.brokers.lines.controls import LineLimits
from postroom.brokers.lines.events import Arrival, ClaimedEvent
from postroom.brokers.lines.lines import Lines
from postroom.brokers.lines.rows import HEAD, decode_head
from tests import long_runs


def draw_rules(chance):
    unique = chance.random() < 0.4
    uniqueness = Uniqueness(chance.choice(("latest", "first")), *chance.choice(((0, 0), (2, 6))))
    limit, interval = chance.choice((0, 1, 3)), chance.choice((0, 0, 1.0))
    counted_by = chance.choice(("queue", "tenant", "unique") if unique else ("queue", "tenant"))
    if counted_by == "unique":
        limit = limit or 1
    throttle = (
        Throttle(limit, interval, by_key=counted_by != "queue", unique=counted_by == "unique")
        if limit or interval
        else None
    )
    is_fair = (throttle is None or counted_by != "tenant") and chance.random() < 0.6
    return KeyRules(
        throttle,
        ordered=not unique and chance.random() < 0.5,
        fair=is_fair,
        priorities=True,
        unique={"": uniqueness} if unique else {},
    )


class World:
    """A queue with its rows, and sessions 1 to 3. It implements ``RowSource``."""

    def __init__(self, seed):
        self.chance = Random(seed)
        self.rules = draw_rules(self.chance)
        self.now, self.rows, self.cached = 1000.0, {}, None
        self.events, self.holders, self.duplicates, self.unfiled = {}, {}, set(), []
        self.published, self.succeeded = {}, []
        self.numbers = count(1)

    def read(self, keys):
        return {key: self.rows[key].state for key in keys if key in self.rows}

    def timers(self, since, limit):
        timers = sorted((row.timer, key) for key, row in self.rows.items() if row.timer is not None)
        assert all(timer >= since for timer, _ in timers)
        return [(key, timer) for timer, key in timers[:limit]]

    def existing(self, numbers):
        return {number: self.events[number] for number in numbers if number in self.events}

    def publish(self):
        key = self.chance.randrange(6)
        throttle, tenant = self.rules.throttle, str(key % 2)
        headers = {h.FAIR_KEY: tenant, h.LIMIT_KEY: tenant, "key": key}
        if self.rules.ordered:
            headers[h.KEY] = str(key)
        else:
            headers[h.PRIORITY] = self.chance.choice((0, 0, 0, -2, 2))
        if throttle and throttle.unique:
            headers |= {h.LIMIT_KEY: str(key), h.UNIQUE_BY: "key"}
        elif self.rules.unique:
            headers[h.UNIQUE_KEY] = str(key)
        number = next(self.numbers)
        self.events[number] = self.published[number] = headers
        self.unfiled.append(Arrival(number, headers, number, self.now))

    def round(self, holder, room, act=lambda lines: None):
        head = decode_head(self.rows[HEAD].state) if self.rows else None
        lines = (
            self.cached
            if self.cached and self.chance.random() < 0.5
            else Lines(self, LineLimits(self, self.rules, version=0), head)
        )
        lines.begin(self.now)
        lines.wake()
        act(lines)
        lines.add_arrivals([arrival for arrival in self.unfiled if arrival.number in self.events])
        self.unfiled.clear()
        taken = lines.take(holder, room) + lines.take_duplicates(holder, room)
        lines.release(holder, [event.number for event in taken if event.number not in self.events])
        for row in lines.changes(has_taken_events=bool(taken)):
            assert row.key == HEAD or row.is_new == (row.key not in self.rows)
            self.rows[row.key] = row
            if row.state is None:
                del self.rows[row.key]
        self.cached = lines
        for event in taken:
            if event.number in self.events:
                self.start(holder, event)
        return taken

    def start(self, holder, event):
        assert event.number not in self.holders
        if event.is_duplicate:
            self.duplicates.add(event.number)
        self.holders[event.number] = holder

    def finish(self, number):
        holder = self.holders.pop(number)
        del self.events[number]
        if number not in self.duplicates:
            self.succeeded.append(number)
        return self.round(holder, 0, lambda lines: lines.release(holder, [number]))

    def give_back(self, number):
        holder, headers = self.holders.pop(number), self.events[number]
        is_retry = number not in self.duplicates and self.rules.retries_in_place(headers)
        delay = self.chance.choice((0, 3)) if is_retry else 0
        self.round(holder, 0, lambda lines: lines.put_back(holder, number, delay=delay))

    def lose(self, holder):
        """Another session adopts some of its events."""
        claims = []
        for number in [number for number, other in self.holders.items() if other == holder]:
            heir = self.chance.choice((None, holder % 3 + 1))
            claims.append(ClaimedEvent(number, heir, 1, self.events[number], number))
            self.holders[number] = heir
            if heir is None:
                del self.holders[number]
        self.round(holder, 0, lambda lines: lines.reconcile([holder], claims))

    def step(self, cancels):
        dice, holder = self.chance.random(), self.chance.randint(1, 3)
        if dice < 0.3:
            for _ in range(self.chance.choice((1, 1, 1, 5, 150) if dice < 0.03 else (1, 3))):
                self.publish()
        elif dice < 0.55:
            self.take_all_that_may_start(holder) if dice < 0.4 else self.round(holder, self.chance.randint(1, 3))
        elif dice < 0.8 and self.holders:
            self.finish(self.chance.choice(list(self.holders)))
        elif dice < 0.85 and self.holders:
            self.give_back(self.chance.choice(list(self.holders)))
        elif dice < 0.87:
            self.lose(holder)
        elif dice < 0.9 and cancels and (waiting := sorted(self.events.keys() - self.holders.keys())):
            del self.events[self.chance.choice(waiting)]
        else:
            self.now += self.chance.choice((0.25, 1, 4))

    def take_all_that_may_start(self, holder):
        while self.round(holder, 1000):
            pass


@pytest.mark.medium
@pytest.mark.parametrize(
    "seeds", [0, *(pytest.param(seeds, marks=pytest.mark.slow) for seeds in range(1, long_runs.size(2, 4)))]
)
def test_every_event_ends_and_leaves_nothing_behind(seeds):
    for seed in range(25 * seeds, 25 * seeds + 25):
        world, cancels = World(seed), seed % 2
        for _ in range(200):
            world.step(cancels)
        for _ in range(2000):
            world.now += 7
            world.take_all_that_may_start(1)
            for number in list(world.holders):
                world.finish(number)
            if not world.events:
                break
        world.now += 7
        world.take_all_that_may_start(1)
        assert not world.events, seed
        head = decode_head(world.rows.pop(HEAD).state)
        assert (world.rows, head.root.count, sum(head.deferrals.values()), head.behind_retries, head.busiest) == (
            {},
            0,
            0,
            0,
            {},
        ), seed
        if world.rules.ordered:  # also in lines that are long enough to have pages
            keys = {number: headers["key"] for number, headers in world.published.items()}
            assert sorted(world.succeeded, key=keys.get) == sorted(sorted(world.succeeded), key=keys.get), seed


def test_new_events_postpone_a_debounced_key_only_up_to_the_maximum():
    world = World(0)
    world.rules = KeyRules(unique={"": Uniqueness("latest", 2, 6)})
    starts = []
    for number in range(1, 10):
        world.events[number] = world.published[number] = {h.UNIQUE_KEY: "page", "key": 0}
        world.unfiled.append(Arrival(number, world.events[number], number, world.now))
        starts += [(world.now - 1000, event.number) for event in world.round(1, 5) if not event.is_duplicate]
        world.now += 1
    assert starts == [(6, 7)]


def test_the_first_event_is_kept_even_if_the_broker_lists_an_urgent_one_before_it():
    world = World(0)
    world.rules = KeyRules(unique={"": Uniqueness("first")})
    world.events = {-5: {h.UNIQUE_KEY: "page", h.URGENT: True}, 1: {h.UNIQUE_KEY: "page"}}
    world.unfiled = [Arrival(-5, world.events[-5], 2, world.now), Arrival(1, world.events[1], 1, world.now)]
    assert [(event.number, event.is_duplicate) for event in world.round(1, 5)] == [(1, False), (-5, True)]
