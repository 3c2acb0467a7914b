"""Finds the session that a publish without ``connection=`` joins."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from sqlalchemy.orm import Session

from .binding import Binding

_chosen: ContextVar[Session | None] = ContextVar("postroom_session", default=None)


def joined_session(binding: Binding) -> Session | None:
    """Returns the session that a publish here would join. Of an ``AsyncSession`` it returns the ``sync_session``."""
    return _chosen.get()


@contextmanager
def joining(session: Any) -> Iterator[None]:
    """Makes publishes in this context join a ``Session`` or an ``AsyncSession``. End it with its own ``commit``."""
    token = _chosen.set(getattr(session, "sync_session", session))
    try:
        yield
    finally:
        _chosen.reset(token)
