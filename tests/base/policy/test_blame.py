"""Tests which event is blamed when an executor dies."""

import signal

import pytest

from postroom.base.policy.blame import ExitCause, ExitKind, blame, stored_exit_kind


@pytest.mark.parametrize(
    ("in_hand", "overdue", "guilty", "groups"),
    [
        ([], [], [], []),
        ([[1]], [], [1], []),  # alone
        ([[1], [2], [3]], [], [], [[1], [2], [3]]),  # each runs alone
        ([[1, 2, 3, 4, 5]], [], [], [[1, 2], [3, 4, 5]]),  # a batch is halved
        ([[1, 2]], [], [], [[1], [2]]),
        ([[1, 2, 3], [4]], [], [], [[1, 2, 3], [4]]),
        ([[1], [2], [3]], [2], [2], []),  # only it was over its limit
        ([[1], [2], [3]], [1, 3], [1, 3], []),
        ([[1, 2, 3, 4], [9]], [1, 2, 3, 4], [], [[1, 2], [3, 4]]),  # a batch over its limit
        ([[1], [2]], [7], [], []),  # it was over its limit, but got through
    ],
)
def test_only_a_lone_or_overdue_event_is_blamed_for_a_crash(
    in_hand: list[list[int]], overdue: list[int], guilty: list[int], groups: list[list[int]]
) -> None:
    assert blame(in_hand, overdue) == (guilty, groups)


@pytest.mark.parametrize(
    ("in_hand", "overdue", "on_loop", "guilty", "groups"),
    [
        ([[1], [2]], [1], {1: "a", 2: "a"}, [1], []),  # one queue has the loop to itself
        ([[1], [2]], [1], {1: "a", 2: "b"}, [], [[1], [2]]),  # either may have blocked it
        ([[1], [2], [3]], [3], {1: "a", 2: "b"}, [3], []),
        ([[1], [2], [3], [4]], [1, 3], {1: "a", 2: "b"}, [3], [[1], [2]]),
        ([[1, 2], [3]], [3], {1: "a", 2: "a", 3: "b"}, [], [[1, 2], [3]]),  # a batch runs again as a whole
    ],
)
def test_overdue_events_on_a_shared_loop_are_isolated_instead_of_blamed(
    in_hand: list[list[int]], overdue: list[int], on_loop: dict[int, str], guilty: list[int], groups: list[list[int]]
) -> None:
    assert blame(in_hand, overdue, on_loop) == (guilty, groups)


def test_a_batch_is_halved_until_one_is_named() -> None:
    group, starts = list(range(50)), 0
    while len(group) > 1:
        group = max(blame([group], [])[1], key=len)
        starts += 1
    assert blame([group], []) == (group, [])
    assert starts <= 6


@pytest.mark.parametrize(
    ("status", "text"),
    [
        (0, "exited with status 0"),
        (3, "exited with status 3"),
        (-signal.SIGSEGV, "was killed by signal SIGSEGV"),
        (-signal.SIGKILL, "was killed by signal SIGKILL (out of memory?)"),
        (-200, "was killed by signal 200"),
    ],
)
def test_an_exit_status_is_described(status: int, text: str) -> None:
    assert ExitCause.from_status(status).describe() == f"its executor {text}"
    assert stored_exit_kind(f"its executor {text}") is ExitKind.PROCESS_ENDED


@pytest.mark.parametrize(
    ("kind", "stored"),
    [
        (ExitKind.TIME_LIMIT, "its executor was killed at its hard time limit"),
        (ExitKind.CONSUMER_DIED, "its executor ended together with its consumer"),
        (ExitKind.STOPPED_BY_CONSUMER, "its executor was stopped by its consumer"),
        (ExitKind.DATABASE_RESET, "its executor ran it before the database lost its latest writes"),
    ],
)
def test_an_exit_is_stored_and_read_as_in_earlier_releases(kind: ExitKind, stored: str) -> None:
    assert ExitCause(kind).describe() == stored
    assert stored_exit_kind(stored) is kind
