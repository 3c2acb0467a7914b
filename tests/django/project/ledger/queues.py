"""The queues for bookings."""

from dataclasses import dataclass

from postroom import Queue


@dataclass(frozen=True)
class Deposit:
    """``number`` is booked; ``do`` says what else happens."""

    number: int
    do: str = "ok"


deposits = Queue("deposits", Deposit, max_attempts=3, backoff=0.1)
"""One by one."""

statements = Queue("statements", Deposit, max_attempts=1, backoff=0.1)
"""By the batch."""

hurried = Queue("hurried", Deposit, max_attempts=3, backoff=0.1)
"""One by one, in a second each."""

abroad = Queue("abroad", Deposit, max_attempts=3, backoff=0.1)
"""In another database."""

orders = Queue("orders", list[Deposit], max_attempts=3, backoff=0.1)
"""Flows."""
