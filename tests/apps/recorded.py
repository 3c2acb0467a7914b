"""Workers for the tests of the history."""

import logging
import os
import time
from pathlib import Path

from postroom import BatchWorker, Bury, Queue, Retry, assign_queue, current_event, queue_json_publish

orders = Queue("orders", dict, search_by=["order", "lines.sku"], keep_details=True, max_attempts=2, backoff=0.01)
mails = Queue("mails", int, search_by=".")
batches = Queue("batches", int)
log = logging.getLogger("shop")
log.propagate = False
log.setLevel(logging.INFO)


def redact(record):
    record.msg = record.msg.replace("4242", "****")
    return "handler drops" not in record.msg


def redact_a_copy(record):
    copy = logging.makeLogRecord(vars(record))
    copy.msg = record.msg.replace("hunter2", "****")
    return copy


filtered = logging.getLogger("filtered")
filtered.propagate = False
filtered.addFilter(lambda record: "logger drops" not in record.msg)
filtered.addHandler(handler := logging.StreamHandler())
handler.filters += [redact, redact_a_copy]


@assign_queue(orders)
def order(payload):
    for line in range(payload.get("log", 1)):
        log.info("line %d of attempt %d", line, current_event().attempt)
    match payload.get("do"):
        case "fail":
            raise ValueError("no such card")
        case "log secrets":
            for text in ("card 4242", "password hunter2", "the logger drops this", "the handler drops this"):
                filtered.warning(text)
        case "bury":
            raise Bury("McDonald: no card\nMcDonald: no address") from KeyError("McDonald")
        case "retry":
            raise Retry("McDonald: no card", after=0, max_attempts=2)
        case "bury with a type":  # as a Celery task does
            try:
                raise KeyError("McDonald")
            except KeyError as error:
                raise Bury(f"KeyError: {error}") from error
        case "crash":
            os._exit(3)
        case "hang":
            Path(os.environ["STAGE_FOLDER"], "hanging").touch()
            time.sleep(600)
    queue_json_publish(mails, payload["order"])


@assign_queue(mails)
def mail(order):
    log.info("not kept")


@assign_queue(batches, batch_size=100, batch_seconds=0.01)
class Batches(BatchWorker[int]):
    def consume_batch(self, numbers):
        pass
