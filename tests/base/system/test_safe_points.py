"""An interruption that has waited for a safe point arrives exactly there."""

import logging
import threading
from contextlib import suppress

from postroom.base.system import safe_points


class Interrupted(BaseException):
    pass


def test_whoever_inspects_the_thread_does_not_delay_its_interruption():
    """A job reaches its time limit inside ``logging``, so it must be interrupted when that call returns.

    The test keeps references to the thread's frames, as a profiler would. If they delayed the exception, it could
    arrive within a later call of ``logging``, and leave a lock held.
    """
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
            inspected_frames.clear()  # reached only if the loop was not interrupted

    log = logging.Logger("rows")
    log.addFilter(reach_time_limit)
    thread = threading.Thread(target=import_rows)
    thread.start()
    thread.join()
    # Python checks for a pending exception only at some bytecodes, so the first row may still be appended.
    assert rows in ([], [0])
    assert inspected_frames
