"""A job for each kind, and the urgent one. None has an option that concerns its size."""

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http import HTTPStatus
from http.client import HTTPConnection

from django.db import OperationalError, transaction

from postroom import Job, job
from testbed.apps.record import record

from .kinds import KINDS, Kind
from .models import Customer, Note

WAITS = (0.02, 0.05, 0.1, 0.3, 1.0)
CPU_SECONDS = 0.05


@job(max_attempts=1)
def reset_password(asked: float) -> None:
    """The urgent job. Its queue is empty until somebody asks, and that person is waiting."""
    record(f"{asked} {time.monotonic()}", "urgent-starts")
    with _recording_outcome("reset_password"):
        Customer.objects.get()


def _declare(kind: Kind) -> Job:
    def run() -> None:
        record(f"{kind.name} {time.monotonic()}", "starts")
        with _recording_outcome(kind.name):
            if kind.uses_database:
                Customer.objects.get()
            WORK[kind.work](kind.number)
            if kind.uses_database:
                with transaction.atomic():
                    Note.objects.create(text=kind.name)

    if kind.may_fail:
        return job(kind.name)(run)
    # With one attempt, any failure becomes a dead letter, even if it happens outside this function.
    return job(kind.name, max_attempts=1)(run)


@contextmanager
def _recording_outcome(name: str) -> Iterator[None]:
    try:
        yield
    except OperationalError:
        record(name, "without-connection")
        raise
    record(name, "done")


def _wait(number: int) -> None:
    time.sleep(WAITS[number % len(WAITS)])


def _compute(number: int) -> None:
    until = time.thread_time() + CPU_SECONDS
    while time.thread_time() < until:
        sum(range(2000))


def _wait_for_child(number: int) -> None:
    subprocess.run(["sleep", "0.5"], check=True)


def _compute_in_child(number: int) -> None:
    program = f"import time\nwhile time.process_time() < {CPU_SECONDS}: sum(range(2000))"
    subprocess.run([sys.executable, "-S", "-c", program], check=True)


def _hold_transaction(number: int) -> None:
    with transaction.atomic():
        Note.objects.create(text="an import")
        time.sleep(1 + number % 2)


def _call(partner: str) -> None:
    """It sets no timeout, which is the default of most HTTP clients."""
    with closing(HTTPConnection("127.0.0.1", int(os.environ["PARTNERS_PORT"]))) as connection:
        connection.request("GET", f"/{partner}")
        status = connection.getresponse().status
    if status != HTTPStatus.OK:
        raise RuntimeError(f"HTTP {status} from the {partner} partner")


WORK = {
    "wait": _wait,
    "compute": _compute,
    "wait_for_child": _wait_for_child,
    "compute_in_child": _compute_in_child,
    "hold_transaction": _hold_transaction,
    "call_hanging": lambda _: _call("hanging"),
    "call_slow": lambda _: _call("slow"),
    "call_refusing": lambda _: _call("refusing"),
}
JOBS = {kind: _declare(kind) for kind in KINDS}
