"""Postroom in an application that uses SQLAlchemy, such as one on FastAPI or Flask."""

from . import version  # noqa: F401 - it refuses SQLAlchemy 1 before another import fails
from .database import bind
from .inbox import current_async_session, current_session
from .tables import create_tables

__all__ = ["bind", "create_tables", "current_async_session", "current_session"]
