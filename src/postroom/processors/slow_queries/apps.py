from typing import Any

from django.db.backends.signals import connection_created

from postroom.processors import config


class SlowQueriesConfig(config.ProcessorConfig):
    name = "postroom.processors.slow_queries"
    label = "slow_queries"
    verbose_name = "Slow queries"

    def ready(self) -> None:
        """From now on, each new connection measures its queries."""
        super().ready()
        connection_created.connect(_measure, dispatch_uid=self.name)


def _measure(connection: Any, **more: Any) -> None:
    from .measure import measure

    if measure not in connection.execute_wrappers:
        # First: the connection may open inside ``with connection.execute_wrapper(…)``, which removes the last one.
        connection.execute_wrappers.insert(0, measure)
