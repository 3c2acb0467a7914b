from typing import Any

from django.db.backends.signals import connection_created

from postroom.processors import config


class SlowQueriesConfig(config.ProcessorConfig):
    name = "postroom.processors.slow_queries"
    label = "slow_queries"
    verbose_name = "Slow queries"
    is_only_shared = True

    def ready(self) -> None:
        """Arranges for each new database connection to time its queries."""
        super().ready()
        connection_created.connect(_install_wrapper, dispatch_uid=self.name)


def _install_wrapper(connection: Any, **more: Any) -> None:
    from .measure import measure

    if measure not in connection.execute_wrappers:
        # Prepend: the connection may open inside ``with connection.execute_wrapper(…)``, which pops the last one.
        connection.execute_wrappers.insert(0, measure)
