"""RabbitMQ's memory alarm under load. As long as it lasts, RabbitMQ accepts no publish.

Held if publishers get their error in time, the consumer empties the queue except for failing events, which wait and
are not lost, and everything continues by itself afterwards.
"""

import signal
import time
from collections import Counter

from postroom.base.wire.message import Message, new_id
from soaks.apps.alarmed import FAILS
from testbed.rabbit import RabbitNode
from testbed.result import Result, progress
from testbed.scene import Scene, kill, scene, until
from testbed.waiting import TIMEOUT

WAITING = 500  # events that are there when the alarm begins
PUBLISH_TIMEOUT = 5.0  # the publish_timeout that nobody has changed


def run(short: bool = False, node: RabbitNode | None = None) -> Result:
    """An alarm of 60 s. In the short form it lasts until there are errors, for which the publish_timeout is shorter,
    and how soon is asked of no machine that has other things to do."""
    result = Result("alarm")
    with scene(node or "rabbitmq") as here:
        _soak(here, short, result)
    return result


def _soak(here: Scene, short: bool, result: Result) -> None:
    timeout, seconds = (1.5, 0.0) if short else (PUBLISH_TIMEOUT, 60.0)
    broker = here.broker()
    publishers = [
        here.start("-m", "soaks.apps.alarmed", "25", POSTROOM_PUBLISH_TIMEOUT=f"{timeout}") for _ in range(2)
    ]
    consumer = here.consumer("soaks.apps.alarmed")
    until(lambda: len(here.effects()) > 20, TIMEOUT)
    ready = [Message(new_id(), b'{"n": %d}' % number, {}, time.time()) for number in range(WAITING)]
    good = {message.id for number, message in enumerate(ready) if number % FAILS}
    consumer.send_signal(signal.SIGSTOP)  # so that all of it is still there when the alarm begins
    broker.publish("alarmed", ready, 0, 10)
    here.node.set_memory("{absolute, 1000000}")
    consumer.send_signal(signal.SIGCONT)
    began = time.monotonic()
    drained = until(lambda: good <= set(here.effects()), TIMEOUT)
    took = time.monotonic() - began
    progress(f"alarm: {len(good)} events were done {took:.1f} s after its beginning")
    until(lambda: len(here.effects("refused")) >= 2, TIMEOUT)
    time.sleep(max(0.0, began + seconds - time.monotonic()))
    waiting = set(here.effects("failed")) - set(here.effects())
    published = len(here.effects("published"))
    over = time.monotonic()
    here.node.set_memory("0.6")
    until(lambda: len(here.effects("published")) > published + 5, TIMEOUT)
    back = time.monotonic() - over
    alive = sum(process.poll() is None for process in [*publishers, consumer])
    for process in publishers:
        kill(process.pid)
    ids = set(here.effects("published")) | {message.id for message in ready}
    emptied = until(lambda: ids <= set(here.effects()), TIMEOUT)
    statuses = here.stop([consumer])
    if not (drained and emptied):
        progress(here.log()[-4000:])
    refused = [float(line.split()[0]) for line in here.effects("refused")]
    result.note(
        published=len(ids),
        refused=dict(Counter(line.split()[1] for line in here.effects("refused"))),
        twice=len(here.effects()) - len(set(here.effects())),
        drained_after=round(took, 1),
    )
    result.at_least("good_ones_done_meanwhile", len(good & set(here.effects())) if drained else 0, len(good))
    result.at_least("failing_ones_that_waited", len(waiting), WAITING // FAILS / 2)
    result.at_least("errors", len(refused), 2)
    result.at_most("slowest_error", max(refused, default=0.0), timeout + (15.0 if short else 0.5))
    result.at_most("lost", len(ids - set(here.effects())), 0)
    result.at_most("buried", broker.figures("alarmed").dead, 0)
    result.at_most("back_after", back, TIMEOUT if short else 10)
    result.at_least("alive", alive, 3)
    result.at_most("bad_exits", sum(status != 0 for status in statuses), 0)
    broker.close()
