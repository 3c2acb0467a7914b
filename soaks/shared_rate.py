"""Two jobs on one queue with ``rate="10/s"``, and two consumers.

Held if each call has run once, and the calls of both jobs together were no faster than the rate.
"""

from postroom import configure
from soaks.apps.shared_rate import RATE, star, sync
from testbed.result import Result
from testbed.scene import scene, until
from testbed.waiting import PATIENCE

CONSUMERS = 2


def run(broker: str = "sqlite", short: bool = False) -> Result:
    """The calls take 20 s, and 3 s in the short form."""
    result = Result(f"shared-rate-{broker}")
    calls = RATE * (3 if short else 20)
    with scene(broker) as here:
        configure(broker=here.url)
        file = here.folder / "calls"
        consumers = [here.consumer("soaks.apps.shared_rate") for _ in range(CONSUMERS)]
        until(lambda: here.log().count("consuming") >= CONSUMERS, PATIENCE)
        for number in range(calls // 2):
            star.enqueue(number)
            sync.enqueue(str(number))
        until(lambda: file.exists() and file.read_text().count("\n") >= calls, calls / RATE + PATIENCE)
        statuses = here.stop(consumers)
        lines = [line.split() for line in file.read_text().splitlines()]
    starts = sorted(float(moment) for _, _, moment in lines)
    result.note(calls=len(lines))
    result.at_least("distinct_calls", len({(name, argument) for name, argument, _ in lines}), calls)
    # A call that is recorded late shortens the span. If each job or consumer had the rate to itself, this would be
    # 20.
    result.at_most("calls_per_second", (len(starts) - 1) / (starts[-1] - starts[0]), RATE * (1.3 if short else 1.03))
    result.at_most("bad_exits", sum(status != 0 for status in statuses), 0)
    return result
