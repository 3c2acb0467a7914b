"""One consumer and no failure: first in, first out, also when its executor stands still for a while."""

import os
import signal
import time

import pytest

from tests.core.consumer.stage import Stage, children


@pytest.mark.slow
def test_an_executor_that_was_suspended_keeps_the_order(stage: Stage) -> None:
    """After a second without progress other consumers may have what waits. There is none here."""
    consumer = stage.consumer("--queue", "plain")
    stage.until(lambda: stage.broker.figures("plain").consumers == 1)
    (executor,) = children(consumer.pid)
    published = 0
    for _ in range(3):
        stage.publish("plain", *({"n": n} for n in range(published, published + 1000)))
        stage.until(lambda: len(stage.ns()) > published + 50)  # noqa: B023
        os.kill(executor, signal.SIGSTOP)
        time.sleep(1.3)  # longer than the second after which others may have the events
        os.kill(executor, signal.SIGCONT)
        published += 1000
    stage.until(lambda: len(stage.ns()) == published and stage.empty("plain"))
    assert stage.ns() == list(range(published))
