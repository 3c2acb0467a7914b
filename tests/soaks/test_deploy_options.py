"""The row ``options`` of the soak ``deploy`` covers every option, and its checker can fail."""

import pytest

from postroom.core.queues.option_table import OPTIONS
from soaks.deploy_options.checker import broken_promises
from soaks.deploy_options.plan import Attempt, jobs_of
from testbed.option_examples import EXAMPLES, OTHER_EXAMPLES
from tests.soaks.short_forms import assert_soak_passes


def test_each_option_is_added_changed_rolled_back_and_removed():
    assert set(OPTIONS) == set(EXAMPLES) == set(OTHER_EXAMPLES), "give two values in testbed/option_examples.py"
    releases = [jobs_of(release, is_rabbitmq=False) for release in range(5)]
    for name, option in OPTIONS.items():
        first, added, changed, rolled_back, removed = (jobs[name] for jobs in releases)
        assert name not in first
        assert added[name] not in (option.default, changed[name]), name
        assert (rolled_back, removed) == (added, first)


@pytest.mark.parametrize(
    ("options", "right_starts", "wrong_starts"),
    [
        ({"limit": 2}, [0, 0, 1], [0, 0, 0.5]),
        ({"concurrency": 1}, [0, 0, 1], [0, 0, 0.5]),
        ({"total_rate": "1/s"}, [0, 0, 1], [0, 0, 0.5]),
        ({"order_by": "task"}, [0, 1, 2], [0, 2, 1]),
        ({"order_by": "task"}, [0, 1, 2], [0, 1, 1.5]),
    ],
)
def test_the_checker_finds_a_broken_order_or_limit(options, right_starts, wrong_starts):
    def faults(starts):
        attempts = [Attempt(number, 1, began, began + 1, succeeded=True) for number, began in enumerate(starts)]
        return list(broken_promises(options, attempts, enqueued=0))

    assert not faults(right_starts)
    assert faults(wrong_starts)


@pytest.mark.slow
def test_a_reload_takes_each_change_of_each_option():
    assert_soak_passes("deploy", "sqlite", row="options")
