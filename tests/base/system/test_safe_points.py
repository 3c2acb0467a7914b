"""An interruption that has waited for a safe point arrives exactly there."""

import logging
import threading
from contextlib import suppress

from postroom.base.system import safe_points


class Interrupted(BaseException):
    pass


def test_whoever_inspects_the_thread_does_not_delay_its_interruption():
    """A late exception could arrive within the next call of ``logging``, and leave a lock held."""
    inspected_frames, rows = [], []

    def prepare():
        inspected_frames.extend(safe_points.frames_of(threading.get_ident()))
        return Interrupted

    def reach_time_limit(record):
        if not rows:
            safe_points.raise_at_safe_point(threading.get_ident(), prepare)

    def import_rows():
        with suppress(Interrupted):
            for row in range(5):
                log.warning("row %d", row)
                rows.append(row)
            inspected_frames.clear()

    log = logging.Logger("rows")
    log.addFilter(reach_time_limit)
    thread = threading.Thread(target=import_rows)
    thread.start()
    thread.join()
    assert rows in ([], [0])
    assert inspected_frames
