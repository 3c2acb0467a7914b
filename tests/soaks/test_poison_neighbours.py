"""How the soak ``poison-neighbours`` explains the extra runs of its poison event."""

import pytest

from soaks.poison_neighbours import Outage, Run, explain

KILL = "kill 1 of the broker"
RETRY = "the retry of an extra run"


@pytest.mark.parametrize(
    ("attempts", "killed_at", "causes"),
    [
        ([1, 2, 3], 5, []),
        ([1, 1, 2, 3], 5, [KILL]),
        ([1, 2, 2, 3, 3], 5, [KILL, RETRY]),
        ([1, 1, 2, 3], None, [None]),
        ([1, 1, 1, 2, 3], 5, [KILL, None]),
        ([1, 1, 2, 3], 15, [None]),  # The kill came after the extra run.
        ([1, 2, 3, 3], 5, [None]),  # The third attempt did not exist yet.
        ([1, 2, 3, 1], 25, [None]),  # The first attempt was settled long before.
        ([1, 2, 3, 4], 25, [None]),
    ],
)
def test_only_a_kill_at_the_right_time_explains_an_extra_run(attempts, killed_at, causes):
    runs = [Run(attempt, 10.0 * position) for position, attempt in enumerate(attempts)]
    outages = [] if killed_at is None else [Outage(killed_at, killed_at + 1)]
    assert [cause for _, cause in explain(runs, outages, buried=100.0)] == causes
