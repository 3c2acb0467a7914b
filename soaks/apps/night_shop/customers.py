"""A program that publishes about twenty events a second, and a burst now and then."""

import itertools
import logging
import random
import time
from collections import deque
from collections.abc import Callable

import django
from django.db import DatabaseError, close_old_connections, transaction

from postroom import notify_flow, queue_json_publish
from postroom.errors import PostroomError

from .world import holds

RATES = {"payments": 2, "thumbnails": 1, "invoices": 2, "newsletters": 1, "search_index": 1, "mails": 1, "exports": 1}
BURSTS = {"payments": 300, "thumbnails": 200, "invoices": 400, "newsletters": 500, "mails": 300, "exports": 200}
"""The largest bursts, which are drained within a minute."""
PAYS_AFTER = 3.0


def main() -> None:
    django.setup()
    from .models import Order
    from .workers import Export

    numbers = itertools.count(1000)
    payloads: dict[str, Callable[[], object]] = {
        "mails": lambda: f"customer{next(numbers)}@example.com",
        "exports": lambda: Export(random.randrange(200)),
    }
    unpaid: deque[tuple[float, int]] = deque()

    def publish(queue: str, count: int) -> None:
        with transaction.atomic():
            for _ in range(count):
                queue_json_publish(queue, payloads.get(queue, numbers.__next__)())

    def one_second(second: int) -> None:
        for queue, rate in random.sample(list(RATES.items()), len(RATES)):
            time.sleep(random.uniform(0, 0.15))  # real events of different queues do not come in lockstep
            publish(queue, 15 if queue == "thumbnails" and holds("uploads surge") else rate)
        if holds("bursts") and second % 45 == 0:
            queue = list(BURSTS)[second // 45 % len(BURSTS)]
            publish(queue, random.randint(BURSTS[queue] // 2, BURSTS[queue]))
        _enqueue_jobs(second)
        if second % 30 == 0:
            publish("reports", 1)
        if second % 2 == 0:
            with transaction.atomic():
                order = Order.objects.create(email=payloads["mails"]())
                queue_json_publish("orders", order.pk, event_id=f"order-{order.pk}")
            unpaid.append((time.monotonic() + PAYS_AFTER, order.pk))
        while unpaid and unpaid[0][0] < time.monotonic() and not holds("payments are not confirmed"):
            notify_flow("orders", f"order-{unpaid[0][1]}", "paid")
            unpaid.popleft()

    for second in itertools.count(1):
        began = time.monotonic()
        try:
            one_second(second)
        except (DatabaseError, PostroomError) as error:
            logging.getLogger(__name__).warning("a customer gets an error page: %s", error)
            close_old_connections()
        time.sleep(max(0.0, began + 1 - time.monotonic()))


def _enqueue_jobs(second: int) -> None:
    from . import jobs

    calls: list[tuple[int, Callable[[int], object]]] = [  # with the seconds between two calls
        (1, jobs.update_contact.enqueue),
        (1, jobs.print_label.enqueue),
        (1, jobs.quote_shipping.enqueue),
        (1, jobs.send_login_code.with_options(expires=30).enqueue),
        (2, jobs.notify_of_delivery.enqueue),
        (2, jobs.send_receipt.enqueue),
        (3, jobs.update_company.enqueue),
        (3, jobs.rent.enqueue),
        (5, jobs.take_back.enqueue),
        (5, jobs.fetch_catalog.enqueue),
        (10, jobs.notify_of_price.enqueue),
    ]
    if not holds("books are closed"):
        calls.append((5, jobs.post_to_ledger.enqueue))
    for interval, enqueue in calls:
        if second % interval == 0:
            enqueue(1000 + second)


if __name__ == "__main__":
    main()
