"""Postroom in an application that uses SQLAlchemy, such as one on FastAPI or Flask."""

from .database import bind
from .tables import create_tables

__all__ = ["bind", "create_tables"]
