"""The sizes of Django's connection pools, which a consumer compares with its concurrency."""

from typing import Final

from django.db import connections

from postroom.base.databases.connections import ConnectionPool

DEFAULT_SIZE: Final = 4  # psycopg's ``min_size``, which is the maximum too unless there is a ``max_size``


def connection_pools() -> list[ConnectionPool]:
    """Returns the size of each PostgreSQL database's pool, with the warning to give if it is too small. The pools
    limit async events too, each of which connects from a thread of its own."""
    pools = []
    for alias, database in connections.settings.items():
        options = database["OPTIONS"].get("pool")
        if options and connections[alias].vendor == "postgresql":
            pool_options = {} if options is True else options
            min_size = pool_options.get("min_size", DEFAULT_SIZE)
            size = pool_options.get("max_size") or min_size
            shortage = (
                f"Django's pool for the database {alias!r} has at most {size} connections, so jobs may fail while"
                ' they wait for one. Raise max_size in its OPTIONS["pool"]'
            )
            pools.append(
                ConnectionPool(size, shortage, for_plain=True, for_async=True, min_size=min_size, max_idle=size)
            )
    return pools
