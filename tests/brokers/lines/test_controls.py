"""A changed control replaces the cached limits of its own line, and of no other."""

import pytest

from postroom.base.policy.controls import Control, Setting
from postroom.base.policy.key_rules import QUEUE, TENANT, KeyRules, Throttle
from postroom.brokers.lines.controls import MAX_CHANGES, LineLimits
from postroom.brokers.memory.controls import StoredControls

RULES = KeyRules(Throttle(at_once=1, by_key=True))


class RecordingSource(StoredControls):
    """A source of controls that records which keys are read."""

    def __init__(self):
        super().__init__()
        self.read_keys = []

    def set(self, key, value, setting=Setting.LIMIT, fields=RULES.key_fields):
        self.change(Control("queue", key, setting, value, fields, changed_at=0.0))

    def controls(self, keys):
        self.read_keys.extend(keys)
        return self.of_keys(keys)

    def changed_controls(self, after, limit):
        return [control for control in self.rows.values() if control.version > after][:limit]


@pytest.fixture
def source():
    return RecordingSource()


@pytest.fixture
def limits(source):
    source.set("ada", 2)
    source.set("bob", 3)
    limits = LineLimits(source, RULES, source.version)
    limits.load([TENANT + "ada", TENANT + "bob"])
    source.read_keys.clear()
    return limits


def test_only_the_changed_key_is_read_again(source, limits):
    source.set("ada", 5)
    limits.advance_to(source.version)
    assert limits.get(TENANT + "ada").at_once == 5
    assert limits.get(TENANT + "bob").at_once == 3
    assert source.read_keys == ["ada"]


def test_a_changed_total_replaces_the_cached_limit_of_the_queue(source, limits):
    source.set("", 9, Setting.TOTAL_LIMIT)
    limits.advance_to(source.version)
    assert limits.get(QUEUE).at_once == 9


def test_a_control_for_other_fields_ends_the_one_that_it_overwrites(source, limits):
    source.set("ada", 5, fields="region")
    limits.advance_to(source.version)
    assert limits.get(TENANT + "ada").at_once == 1


def test_a_change_beyond_the_first_page_is_not_missed(source, limits):
    for number in range(MAX_CHANGES):
        source.set(str(number), 4)
    source.set("ada", 5)
    limits.advance_to(source.version)
    assert limits.get(TENANT + "ada").at_once == 5
