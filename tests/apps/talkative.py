"""Workers that log in every way that Python offers. With TALKS_ITSELF set, the application configures logging."""

import asyncio
import logging
import os
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor

from postroom import BatchWorker, Worker, assign_queue

log = logging.getLogger(__name__)
if how := os.environ.get("TALKS_ITSELF"):
    if how == "basicConfig":
        logging.basicConfig(format="MINE %(message)s", level=logging.INFO)
    else:
        own = logging.StreamHandler()
        own.setFormatter(logging.Formatter("MINE %(message)s"))
        logging.getLogger("tests").addHandler(own)
        logging.getLogger("tests").setLevel(logging.INFO)


@assign_queue("talks")
class Talks(Worker[int]):
    def start(self) -> None:
        log.info("from start")

    def consume(self, event: int) -> None:
        log.debug("never")
        log.info("an info of %d", event)
        logging.warning("without a logger")
        log.info("does not fit", event)
        warnings.warn("old code", UserWarning, stacklevel=1)
        thread = threading.Thread(target=log.info, args=("from a thread",))
        thread.start()
        thread.join()
        with ThreadPoolExecutor() as pool:
            pool.submit(log.info, "from a pool")
        thread = threading.Thread(target=lambda: 1 // 0)
        thread.start()
        thread.join()
        try:
            raise ValueError("two\nlines")
        except ValueError:
            log.exception("an exception")
        if os.environ.get("NOISY"):
            import noisy

            noisy.talk()
        print("printed")
        log.info("the end")


@assign_queue("prints_in_parts")
def prints_in_parts(event: int) -> None:
    print("one line", end="")
    log.info("in between")
    print(" in two parts")


@assign_queue("talks_in_batches", batch_size=3, batch_seconds=0.5)
class TalksInBatches(BatchWorker[int]):
    def consume_batch(self, events: list[int]) -> None:
        log.info("a batch")


@assign_queue("talks_in_tasks", concurrency=5)
async def talks_in_tasks(event: int) -> None:
    await asyncio.sleep(0.1)
    log.info("task %d", event)
    await asyncio.to_thread(log.info, "thread of task %d", event)
