"""Postroom in a Flask application: ``init_app(app)``."""

from .app_context import init_app

__all__ = ["init_app"]
