"""Measures how long an idle worker takes to start an event that another process publishes, at 100 events per second.

The time begins when the publish returns and ends at the first line of ``consume``, in the executor. The time of the
publish itself is reported separately.
"""

import statistics
import time

from benchmarks.apps.wake import wake
from postroom import configure, queue_json_publish
from testbed.result import Result
from testbed.scene import executors_of, scene
from testbed.waiting import eventually


def run(short: bool = False) -> Result:
    """1,000 events; 200 in the short form."""
    result = Result("wake")
    events = 200 if short else 1000
    with scene("sqlite") as here:
        configure(broker=here.url)
        consumer = here.consumer("benchmarks.apps.wake")
        eventually(lambda: bool(executors_of(consumer.pid)), here.log)
        queue_json_publish(wake, {"sent": time.monotonic()})
        eventually(lambda: len(here.effects("waits")) == 1, here.log)
        publishing = []
        for _ in range(events):
            sent = time.monotonic()
            queue_json_publish(wake, {"sent": sent})
            publishing.append(time.monotonic() - sent)
            time.sleep(0.01)  # the rate
        eventually(lambda: len(here.effects("waits")) == events + 1, here.log)
        consumer.terminate()
        since_sent = [float(line) for line in here.effects("waits")[1:]]
    # First in, first out: the n-th line is of the n-th event.
    waits = sorted(since - took for since, took in zip(since_sent, publishing, strict=True))
    result.note(
        publish_median_ms=round(1000 * statistics.median(publishing), 3),
        publish_to_consume_median_ms=round(1000 * statistics.median(since_sent), 3),
    )
    result.aim_at_most("median_ms", 1000 * statistics.median(waits), 1)
    result.aim_at_most("p99_ms", 1000 * waits[len(waits) * 99 // 100], 3)
    return result
