"""Jobs that use real clients, as their manuals advise. None has an option that concerns its size."""

import logging
import os
import signal
import smtplib
import time
from collections.abc import Iterator
from contextlib import contextmanager

import httpx
from django.core.cache import cache

from postroom import current_event, job
from testbed.apps.record import folder, record

log = logging.getLogger("shop")
crm = httpx.Client(base_url=f"http://127.0.0.1:{os.environ['HTTP1_PORT']}", trust_env=False)
# All requests of this client share one connection.
payments = httpx.Client(
    base_url=f"http://127.0.0.1:{os.environ['HTTP2_PORT']}", http1=False, http2=True, timeout=None, trust_env=False
)


@job("newsletter", backoff=1)
def newsletter() -> None:
    with _recording():
        _send_mail()


@job("reset_password", backoff=1)
def reset_password() -> None:
    with _recording():
        _send_mail()


@job("sync_contact", max_attempts=1)
def sync_contact() -> None:
    with _recording():
        _crash_if_asked()
        cache.set("last_sync", time.time())
        crm.get("/1").raise_for_status()


@job("charge", max_attempts=1)
def charge() -> None:
    with _recording():
        payments.post("/3").raise_for_status()


@job("late_in_http1", timeout=2, max_attempts=1)
def late_in_http1() -> None:
    with _recording():
        crm.get("/3600", timeout=None)


@job("late_in_http2", timeout=2, max_attempts=1)
def late_in_http2() -> None:
    with _recording():
        payments.get("/3600")


@job("late_in_logging", timeout=0.3, max_attempts=1)
def late_in_logging() -> None:
    with _recording():
        while True:
            log.info("The import is still running.")


@contextmanager
def _recording() -> Iterator[None]:
    """Records the start and the outcome of a run. Every job logs, so a handler that stays locked stops them all."""
    event = current_event()

    def note(file: str, error: str = "-") -> None:
        record(f"{event.queue} {event.id} {os.getpid()} {time.monotonic()} {error}", file)

    note("starts")
    try:
        log.info("%s has started.", event.id)
        yield
    except BaseException as error:
        note("failures", type(error).__name__)
        raise
    note("successes")


def _send_mail() -> None:
    with smtplib.SMTP("127.0.0.1", int(os.environ["MAIL_PORT"]), local_hostname="shop") as server:
        server.sendmail("shop@example.com", "ada@example.com", "Subject: Hello\r\n\r\nHello.")


def _crash_if_asked() -> None:
    """Only the job that removes the file crashes, so the crash never repeats."""
    try:
        (folder() / "crash-now").unlink()
    except FileNotFoundError:
        return
    record(f"{os.getpid()} {time.monotonic()}", "crashes")
    os.kill(os.getpid(), signal.SIGKILL)
