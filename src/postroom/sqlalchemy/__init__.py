"""Postroom in an application that uses SQLAlchemy, such as one on FastAPI or Flask."""

from .database import bind

__all__ = ["bind"]
