"""Keeps the flows and the schedules in a copy of the application's database from running. See
``base.databases.origin``."""

from postroom.extend import ResultsTable

from .application_table import ApplicationTable


def is_held_back(table: ResultsTable) -> bool:
    """Returns whether nothing may start from this table, and logs why. A worker does not consume from a broker that
    is a copy, so this concerns only the application's database."""
    return isinstance(table, ApplicationTable) and table.is_held_back()
