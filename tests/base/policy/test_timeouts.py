import asyncio

import aiohttp
import httpx
import pytest

from postroom import Bury, JobCancelled, TimeLimitReached
from postroom.base.policy.timeouts import is_caused_by_timeout


def linked(error, *, cause=None, context=None, from_none=False):
    error.__cause__, error.__context__ = cause, context
    error.__suppress_context__ = from_none or cause is not None
    return error


def cycle():
    error = ValueError()
    return linked(error, cause=error)


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (TimeLimitReached(), True),
        (TimeoutError(), True),  # of asyncio.timeout and asyncpg
        (httpx.ReadTimeout(""), True),
        (aiohttp.SocketTimeoutError(), True),
        (linked(ValueError(), cause=httpx.PoolTimeout("")), True),
        (linked(ValueError(), context=TimeoutError()), True),
        (ExceptionGroup("", [TimeoutError(), ExceptionGroup("", [httpx.ConnectTimeout("")])]), True),
        (ValueError("timeout must be positive"), False),
        (httpx.ConnectError(""), False),
        (asyncio.CancelledError(), False),
        (linked(ValueError(), cause=KeyError(), context=TimeoutError()), False),
        (linked(ValueError(), context=TimeoutError(), from_none=True), False),
        (linked(Bury("no answer"), cause=TimeoutError()), False),
        (ExceptionGroup("", [TimeoutError(), ValueError()]), False),
        (cycle(), False),
    ],
    ids=repr,
)
def test_a_timeout_is_recognised_through_chains_and_groups(error, expected):
    assert is_caused_by_timeout(error, interruption=None) is expected


def test_an_error_in_a_cancelled_task_is_a_timeout_only_if_the_time_limit_has_led_to_it():
    in_cleanup = linked(ValueError(), context=asyncio.CancelledError())
    assert is_caused_by_timeout(in_cleanup, TimeLimitReached())
    assert not is_caused_by_timeout(in_cleanup, JobCancelled())
    assert not is_caused_by_timeout(ValueError(), TimeLimitReached())
