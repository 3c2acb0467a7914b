"""The workers that record each booking exactly once."""

import os
import signal
import time
from contextlib import suppress
from pathlib import Path

from django.conf import settings
from django.db import Error, connections, transaction

from postroom import (
    BatchWorker,
    Bury,
    Drop,
    Retry,
    Run,
    Worker,
    assign_queue,
    current_event,
    current_events,
    flow,
)

from .models import Entry
from .queues import Deposit, abroad, deposits, hurried, orders, statements


def noted(what: str) -> int:
    """Notes a run, where no rollback reaches. Returns how many there were of the same."""
    path = Path(settings.BASE_DIR) / "runs"
    with path.open("a") as runs:
        runs.write(f"{what}\n")
    return path.read_text().splitlines().count(what)


def act(deposit: Deposit, database: str) -> None:
    """What a deposit asks for, once it is booked."""
    runs = noted(f"{deposit.do} {deposit.number}")
    match deposit.do:
        case "fail" | "retry" if runs == 1:
            raise Retry(after=0.1) if deposit.do == "retry" else ValueError("the first run fails")
        case "bury" if runs == 1:
            raise Bury("the first run is buried")
        case "drop":
            raise Drop("not wanted")
        case "never":
            raise ValueError("every run fails")
        case "late" if runs == 1:
            while True:  # on a thread that is not the main one the limit is raised between two steps
                time.sleep(0.01)
        case "undo":
            transaction.set_rollback(True, using=database)
        case "roll back":  # by hand
            with connections[database].cursor() as cursor:
                cursor.execute("ROLLBACK")
        case "swallow":
            with suppress(Error), connections[database].cursor() as cursor:
                if connections[database].vendor != "postgresql":
                    cursor.execute("ROLLBACK")  # as a deadlock does, or a full disk; there any error does it
                cursor.execute("SELECT nothing FROM nowhere")
        case "commit" if runs == 1:
            end_transaction(database)
            raise ValueError("the first run fails after its own commit")
        case "commit in atomic" if runs == 1:
            with transaction.atomic(using=database):
                end_transaction(database)
        case "commit and go on":
            end_transaction(database)
        case "die after the commit" if runs == 1:
            transaction.on_commit(die_with_the_consumer)
        case "commit and die" if runs == 1:
            end_transaction(database)
            die_with_the_consumer()
        case "die":
            transaction.on_commit(die_with_the_consumer, using=database)


def end_transaction(database: str) -> None:
    """Commits it behind Django's back, as some statements do."""
    vendor = connections[database].vendor
    with connections[database].cursor() as cursor:
        if vendor == "sqlite":
            cursor.executescript("SELECT 1;")
        else:
            cursor.execute("COMMIT" if vendor == "postgresql" else "ALTER TABLE ledger_entry COMMENT 'x'")


def die_with_the_consumer() -> None:
    """Committed, not acknowledged; and nobody is left who could tell."""
    os.kill(os.getppid(), signal.SIGKILL)
    os.kill(os.getpid(), signal.SIGKILL)


@assign_queue(deposits, once=True, concurrency=2)
class DepositWorker(Worker[Deposit]):
    """Books one."""

    def consume(self, event: Deposit) -> None:
        """Books it, and then acts."""
        Entry.objects.create(number=event.number, note=current_event().id)
        act(event, "default")


@assign_queue(hurried, once=True, timeout=1, concurrency=2)
class HurriedWorker(DepositWorker):
    """The same with a time limit."""


@assign_queue(statements, once=True, batch_size=20, batch_seconds=0.2)
class StatementWorker(BatchWorker[Deposit]):
    """Books many."""

    def consume_batch(self, events: list[Deposit]) -> None:
        """Books them all, and then acts for each."""
        notes = [event.id for event in current_events()]
        Entry.objects.bulk_create(
            [Entry(number=each.number, note=note) for each, note in zip(events, notes, strict=True)]
        )
        for each in events:
            act(each, "default")


@assign_queue(abroad, once=True, using="other")
def book_abroad(deposit: Deposit) -> None:
    """Books one in the other database."""
    Entry.objects.using("other").create(number=deposit.number)
    act(deposit, "other")


def book(deposit: Deposit) -> int:
    """Books one, and then acts."""
    Entry.objects.create(number=deposit.number)
    act(deposit, "default")
    return deposit.number


@flow(orders, concurrency=2)
def sell(run: Run, order: list[Deposit]) -> None:
    """Books the first, then the others side by side, and then the sum."""
    first = run.once(book, order[0])
    others = run.each(book, order[1:], once=True)
    run.once(book, Deposit(first + sum(others)))
