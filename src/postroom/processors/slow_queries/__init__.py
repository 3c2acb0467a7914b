"""Finds slow database queries and the lines that make them: add ``"postroom.processors.slow_queries"`` to
INSTALLED_APPS.

An execute wrapper times each query. Slow ones are published to the queue ``slow_queries``, without their values. The
handler groups and counts them, and the pages show them."""
