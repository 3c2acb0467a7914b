"""The row ``beat`` of the soak ``celery``: ``celery beat`` and a worker with a full pool send the same entries.

Held if, for each kind of pool and each entry, the worker sends as many tasks as ``celery beat`` in the same seconds,
and leaves no longer gap. The moments themselves differ, because ``celery beat`` counts an interval from its start.
"""

import time
from itertools import pairwise

from testbed.result import Result, progress
from testbed.scene import Scene, scene, until
from testbed.waiting import STARTUP_TIMEOUT

APP = "soaks.apps.celery_beat"
ENTRIES = ("one-second", "three-seconds")
POOLS = {
    "prefork": ("prefork", "worker -c 2", 2),
    "solo": ("solo", "worker --all", 1),
    "threads": ("threads", "worker -c 2", 2),
    "flags": ("prefork", "worker --all --processes 2 --threads 2", 4),
}
"""Celery's ``worker_pool``, Postroom's command, and how many tasks fill the pool."""
SECONDS = 15.0
SHORT_SECONDS = 7.0
MAX_EXTRA_GAP = 1.0


def compare(result: Result, *, short: bool) -> None:
    for name, (pool, command, slots) in POOLS.items():
        with scene("sqlite") as here:
            begin, end = _play(here, pool, command, slots, SHORT_SECONDS if short else SECONDS)
            count_differences = []
            extra_gaps = []
            for entry in ENTRIES:
                postroom_times = _read_times(here, "postroom", entry, begin, end)
                beat_times = _read_times(here, "celery", entry, begin, end)
                progress(f"{name}, {entry}: Postroom sent {len(postroom_times)}, celery beat {len(beat_times)}")
                count_differences.append(abs(len(postroom_times) - len(beat_times)))
                postroom_gap = _longest_gap([begin, *postroom_times, end])
                beat_gap = _longest_gap([begin, *beat_times, end])
                extra_gaps.append(postroom_gap - beat_gap)
        result.at_most(f"beat_{name}_count_difference", max(count_differences), 1)
        result.at_most(f"beat_{name}_extra_gap", max(extra_gaps), MAX_EXTRA_GAP)


def _play(here: Scene, pool: str, command: str, slots: int, seconds: float) -> tuple[float, float]:
    """Returns the beginning and the end of a time in which both have been running, and the pool was full."""
    settings = {"SENDER": "postroom", "POOL": pool, "POSTROOM_CELERY": f"{APP}:app"}
    state = str(here.folder / "beat-state")
    here.start("-m", "celery", "-A", APP, "beat", "-s", state, SENDER="celery", POOL=pool)
    here.start("-m", "postroom", *command.split(), **settings)
    if not until(lambda: bool(here.effects("celery") and here.effects("postroom")), STARTUP_TIMEOUT):
        raise RuntimeError(here.log()[-4000:])
    here.start("-c", f"from {APP} import hold\nfor _ in range({slots}): hold.delay()", **settings)
    if not until(lambda: len(here.effects("holding")) == slots, STARTUP_TIMEOUT):
        raise RuntimeError(here.log()[-4000:])
    begin = time.time()
    time.sleep(seconds)
    return begin, time.time()


def _read_times(here: Scene, sender: str, entry: str, begin: float, end: float) -> list[float]:
    times = [float(moment) for name, moment in map(str.split, here.effects(sender)) if name == entry]
    return [moment for moment in times if begin < moment < end]


def _longest_gap(times: list[float]) -> float:
    return max(later - earlier for earlier, later in pairwise(times))
