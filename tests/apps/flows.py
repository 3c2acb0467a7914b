"""Flows for the tests that need real processes."""

import os
import signal
import sqlite3
import time

from postroom import AsyncRun, JobCancelled, Queue, Run, StepFailed, configure, current_event, flow
from postroom.core.runtime.attempt import current_attempt

from .acts import folder, gate, loop, note

configure(outbox=f"{__name__}:connect")


def connect():
    return sqlite3.connect(folder() / "application.db", timeout=20)


def gated(name):
    note("begin", n=name)
    gate({"gate": name})
    note("end", n=name)


def until_the_stop():
    note("begin", n="first")
    while not current_attempt().is_stopping():
        time.sleep(0.005)


@flow("mails")
def mails(run: Run):
    current_event().progress(1, 2, "sending")
    run.step(until_the_stop)
    run.step(note, "begin", n="second")


@flow("async_mails")
async def async_mails(run: AsyncRun):
    await run.step(until_the_stop)
    await run.step(note, "begin", n="second")


def killed_once(name):
    if not (marker := folder() / name).exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)


@flow(Queue("killed", None, backoff=0.01, max_crashes=2), dedicated=True)
def killed(run: Run):
    run.step(killed_once, "a")
    run.step(killed_once, "b")
    return run.step(lambda: current_event().attempt)


def dies(name):
    note("begin", n=name)
    os.kill(os.getpid(), signal.SIGKILL)


@flow(Queue("deadly", None, backoff=0.01), dedicated=True)
def deadly(run: Run):
    try:
        run.options(max_attempts=1).step(dies, "step")
    except StepFailed as failed:
        (item,) = run.options(max_attempts=1).each(dies, ["item"], return_exceptions=True)
        return [str(failed), str(item)]


@flow(Queue("async_deadly", None, backoff=0.01), dedicated=True)
async def async_deadly(run: AsyncRun):
    try:
        await run.options(max_attempts=1).step(dies, "step")
    except StepFailed as failed:
        (item,) = await run.options(max_attempts=1).each(dies, ["item"], return_exceptions=True)
        return [str(failed), str(item)]


def slow():
    note("begin", n="slow")
    time.sleep(1.5)


@flow("limited", timeout=1)
def limited(run: Run):
    run.options(timeout=60).step(slow)
    try:
        run.options(timeout=0.3, max_attempts=1).step(loop, {})
    except StepFailed as failed:
        return failed.error


@flow("orders")
def sell(run: Run, timeout: float | None):
    if timeout is None:
        return run.each(gated, ["render"])
    try:
        return run.wait_for("paid", timeout=timeout)
    except TimeoutError:
        return "too late"


@flow("trips")
def book(run: Run):
    try:
        run.step(gated, "never")
    except JobCancelled:
        run.step(note, "undone", n="trip")


def refund(order):
    note("refund", n=order)
    for _ in range(10):  # An interruption takes effect only between two calls.
        time.sleep(0.01)


@flow("busy")
def busy(run: Run, order: int):
    try:
        run.step(note, "begin", n=order)
        while True:
            run.step(lambda: time.sleep(order / 1000))
    except JobCancelled:
        run.step(refund, order)
