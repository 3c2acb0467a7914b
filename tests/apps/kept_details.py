"""Jobs of each API, for the tests of the setting ``keep_details``. Those of customer 13 fail."""

import logging
from uuid import UUID

from postroom import BatchWorker, Bury, Queue, Run, Secret, assign_queue, flow, job, zulip

log = logging.getLogger("shop")


def work(customer_id: int, note: str = "") -> None:
    log.warning("working for %s", customer_id)
    if customer_id == 13:
        raise Bury("no such customer")


@job(max_attempts=1)
def export(customer_id: int, note: str = "") -> None:
    log.warning("working for %s", customer_id)
    if customer_id == 13:
        raise KeyError(customer_id)


@job
async def export_async(customer_id: int, note: str) -> None:
    work(customer_id)


@job(queue="shared")
def public(customer_id: int, note: str) -> None:
    work(customer_id)


@job(queue="shared", keep_details=False)
def private(customer_id: int, note: str) -> None:
    work(customer_id)


@job(keep_details=True)
def audited(customer_id: int, note: str) -> None:
    work(customer_id)


@flow
def onboard(run: Run, customer_id: int) -> None:
    run.each(work, [customer_id])


@flow(keep_details=False)
def offboard(run: Run, customer_id: int) -> None:
    run.each(work, [customer_id])


@job(limit_by="shop", limit=1, unique_by=lambda arguments: arguments["shop"].upper())
def sync(shop: str, batch: UUID, items: list[int], is_full: bool, note: str) -> None:
    pass


@job(limit_by="token", limit=1)
def log_in(customer_id: int, token: Secret) -> None:
    work(customer_id)


@assign_queue(Queue("batches", dict), batch_seconds=0.01)
class Batches(BatchWorker[dict]):
    def consume_batch(self, events):
        for event in events:
            work(**event)


@zulip.assign_queue("signups")
class Signups(zulip.QueueProcessingWorker):
    def consume(self, event):
        work(**event)
