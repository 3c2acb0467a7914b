"""Consumer and executor use the scoreboard at the same time, without a lock."""

import multiprocessing
import time

import pytest

from postroom.core.executor.scoreboard import Scoreboard, new_scoreboard_file


@pytest.mark.medium
def test_an_event_is_never_seen_with_a_time_before_it() -> None:
    fd = new_scoreboard_file()
    scoreboard, began = Scoreboard(fd, 1), time.monotonic()

    def write() -> None:
        while True:
            scoreboard.occupy(0, 1)
            scoreboard.vacate(0)

    writer = multiprocessing.get_context("fork").Process(target=write, daemon=True)
    writer.start()
    try:
        seen = 0
        while seen < 100_000:
            place, since = scoreboard.occupant(0)
            assert place == 0 or since >= began
            seen += place == 1
    finally:
        writer.kill()
        writer.join()
        scoreboard.close()
