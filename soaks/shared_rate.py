"""Two jobs on one queue with ``rate="10/s"``, and two consumers.

Held if each call has run once, and the calls of both jobs together were no faster than the rate.
"""

import time

from postroom import configure
from soaks.apps.shared_rate import RATE, star, sync
from testbed.result import Result
from testbed.scene import executors_of, scene, until
from testbed.waiting import TIMEOUT

CONSUMERS = 2


def run(broker: str = "sqlite", short: bool = False) -> Result:
    """The calls take 20 s, and 3 s in the short form."""
    result = Result(f"shared-rate-{broker}")
    calls = RATE * (3 if short else 20)
    with scene(broker) as here:
        configure(broker=here.url)
        consumers = [here.consumer("soaks.apps.shared_rate") for _ in range(CONSUMERS)]
        until(lambda: all(executors_of(consumer.pid) for consumer in consumers), TIMEOUT)
        star.enqueue(-1)  # Once this call has run, the workers' start does not lengthen the span.
        until(lambda: bool(here.effects("calls")), TIMEOUT)
        began = time.monotonic()
        for number in range(calls // 2):
            star.enqueue(number)
            sync.enqueue(str(number))
        until(lambda: len(here.effects("calls")) > calls, calls / RATE + TIMEOUT)
        statuses = here.stop(consumers)
        lines = [line.split() for line in here.effects("calls")[1:]]
    last_start = max(float(moment) for _, _, moment in lines)
    result.note(calls=len(lines))
    result.at_least("distinct_calls", len({(name, argument) for name, argument, _ in lines}), calls)
    # The span begins before the first enqueue, so a busy machine can only lengthen it. If each job or consumer had
    # the rate to itself, this would be 20.
    result.at_most("calls_per_second", (len(lines) - 1) / (last_start - began), RATE * (1.1 if short else 1.03))
    result.at_most("bad_exits", sum(status != 0 for status in statuses), 0)
    return result
