"""A datetime column that is unambiguous, whatever USE_TZ says."""

from datetime import UTC, datetime
from typing import Any

from django.conf import settings
from django.db import models
from django.db.backends.base.base import BaseDatabaseWrapper


class MomentField(models.DateTimeField):
    """A DateTimeField that takes aware times with ``USE_TZ = False`` too.

    With that setting Django stores local times, of which one hour comes twice when clocks go back. This field stores
    UTC. Models have local times, as usual, whose ``fold`` tells the two hours apart."""

    def deconstruct(self) -> Any:
        """Presents this field to migrations as a DateTimeField, which has the same column."""
        name, _, args, kwargs = super().deconstruct()
        return name, "django.db.models.DateTimeField", args, kwargs

    def select_format(self, compiler: Any, sql: str, params: Any) -> tuple[str, Any]:
        """Selects the column in UTC on PostgreSQL with ``USE_TZ = False``, where it would be converted to local
        time."""
        if not settings.USE_TZ and compiler.connection.vendor == "postgresql":
            sql = f"({sql}) AT TIME ZONE 'UTC'"
        return sql, params

    def from_db_value(self, value: datetime | None, expression: Any, connection: BaseDatabaseWrapper) -> Any:
        if value is None or settings.USE_TZ:
            return value
        return datetime.fromtimestamp(value.replace(tzinfo=UTC).timestamp())

    def get_db_prep_value(self, value: Any, connection: BaseDatabaseWrapper, prepared: bool = False) -> Any:
        if settings.USE_TZ or not isinstance(value, datetime):
            return super().get_db_prep_value(value, connection, prepared)
        moment = value.astimezone(UTC)  # a naive one is local
        return connection.ops.adapt_datetimefield_value(
            moment if connection.vendor == "postgresql" else moment.replace(tzinfo=None)
        )
