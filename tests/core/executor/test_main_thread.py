"""Which errors show that a worker needs the main thread, so that its event runs again."""

import asyncio
import signal
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from postroom.core.executor.main_thread import needs_main_thread

of_main_thread = threading.local()
of_main_thread.site = "shop"


def raised_on_a_thread(act, *arguments):
    with ThreadPoolExecutor(1) as pool:
        error = pool.submit(act, *arguments).exception()
    assert error is not None
    return error


def set_handler():
    signal.signal(signal.SIGALRM, signal.SIG_DFL)


def wrap():
    try:
        set_handler()
    except ValueError as error:
        raise RuntimeError("the browser cannot start") from error


def group():
    raise ExceptionGroup("tasks have failed", [KeyError(), raised_on_a_thread(set_handler)])


def throw(error):
    raise error


REAL = [set_handler, lambda: signal.set_wakeup_fd(-1), asyncio.get_event_loop, lambda: of_main_thread.site]


@pytest.mark.parametrize("act", [*REAL, wrap, group])
def test_errors_of_python_are_recognised(act):
    assert needs_main_thread(raised_on_a_thread(act))


def test_a_connection_of_another_thread_is_recognised():
    with closing(sqlite3.connect(":memory:")) as connection:
        assert needs_main_thread(raised_on_a_thread(connection.execute, "SELECT 1"))


@pytest.mark.parametrize("act", REAL)
def test_the_same_text_from_the_application_is_not(act):
    real = raised_on_a_thread(act)
    assert not needs_main_thread(raised_on_a_thread(throw, type(real)(str(real))))
    assert not needs_main_thread(raised_on_a_thread(int, str(real)))


def test_a_circular_chain_ends():
    error = raised_on_a_thread(int, "x")
    error.__cause__ = error
    assert not needs_main_thread(error)
