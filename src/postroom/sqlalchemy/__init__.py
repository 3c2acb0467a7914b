"""Postroom in an application that uses SQLAlchemy, such as one on FastAPI or Flask."""

from importlib import import_module as _import_module

# It refuses SQLAlchemy 1 before another import fails. An import statement may be lazy.
_import_module(".version", __name__)

from .database import bind  # noqa: E402
from .inbox import current_async_session, current_session  # noqa: E402
from .tables import create_tables  # noqa: E402

__all__ = ["bind", "create_tables", "current_async_session", "current_session"]
