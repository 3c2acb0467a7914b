"""An operator's actions on many queues and many jobs."""

import time
from contextlib import closing
from functools import partial

from benchmarks.speed.features.trial import Row, Timer, Trial, cpu_timer, warmed
from postroom.base.wire.message import Message, new_id
from postroom.brokers.connect import connect

QUEUE = "bills"


def pause_all(trial: Trial) -> None:
    """``postroom pause --all`` and ``postroom resume --all`` with 1,000 queues, to the same with 10."""

    def with_queues(queue_count: int) -> Timer:
        url = f"sqlite:///{trial.here.folder}/{queue_count}.db"
        with closing(connect(url)) as broker:
            for number in range(queue_count):
                broker.declare(f"{QUEUE}{number}")
        run = partial(trial.python, "-m", "postroom", POSTROOM_BROKER=url)
        return cpu_timer(lambda: (run("pause", "--all"), run("resume", "--all")))

    trial.compare(with_queues(trial.size(1000)), warmed(with_queues(10)), goal=1.5, most=3, seconds=3)


def requeue(trial: Trial) -> None:
    """``postroom dead requeue`` for 10,000 dead letters, to the same for 100."""

    def for_letters(letter_count: int) -> Timer:
        def timer() -> float:
            with closing(trial.here.broker()) as broker:
                broker.declare(QUEUE)
                broker.add_dead(QUEUE, [Message(new_id(), b"{}", {}, time.time()) for _ in range(letter_count)])
            return cpu_timer(partial(trial.python, "-m", "postroom", "dead", "requeue", QUEUE, "--all"))()

        return timer

    trial.compare(for_letters(trial.size(10_000)), warmed(for_letters(100)), goal=None, most=3, seconds=3)


ROWS = {"pause-all": Row(pause_all), "requeue": Row(requeue)}
