"""Tells an eager test when a transaction of Django or SQLAlchemy has ended, by wrapping their methods.

Their own hooks do not suffice. Django calls none at the end of an ``atomic()`` inside a TestCase. SQLAlchemy calls
its listeners in the middle of the commit, where a job could not use the session, and its exception would break it.

The first eager test installs the wrappers. They stay, because others may wrap the same methods later, and they do
nothing in other tests.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache, wraps
from typing import Any, Final

lazy from django.db.transaction import Atomic

from postroom.base.system.libraries import imported
from postroom.core.runtime.runtime import current
lazy from postroom.sqlalchemy.internals import TRANSACTION_ENDS

from .application import django_is_used

is_committing: Final = ContextVar("postroom_is_committing", default=False)


@contextmanager
def committing() -> Iterator[None]:
    """Surrounds a commit. The jobs that its callbacks and listeners enqueue run after it."""
    token = is_committing.set(True)
    try:
        yield
    finally:
        is_committing.reset(token)


def install() -> None:
    """Wraps the methods of the libraries that are in use. It is idempotent."""
    if django_is_used():
        _wrap(Atomic, "__exit__")
    if imported("sqlalchemy.orm") and hasattr(imported("sqlalchemy"), "Connection"):  # version 2
        for owner, name in TRANSACTION_ENDS:
            _wrap(owner, name)


@cache
def _wrap(owner: Any, name: str) -> None:
    method = getattr(owner, name)

    @wraps(method)
    def wrapper(*arguments: Any, **options: Any) -> Any:
        with committing():
            result = method(*arguments, **options)
        run_committed_jobs()
        return result

    setattr(owner, name, wrapper)


def run_committed_jobs() -> None:
    """Runs the jobs that have been committed, if an eager test is running."""
    after_commit = getattr(current().workers, "after_commit", None)  # Only a test's workers have it.
    if after_commit is not None:
        after_commit()
