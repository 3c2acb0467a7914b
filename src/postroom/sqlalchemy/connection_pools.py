"""The sizes of the bound engines' pools, which a consumer compares with its concurrency."""

from contextlib import suppress
from typing import Final

from sqlalchemy import QueuePool

from postroom.base.databases.connections import ConnectionPool
from postroom.errors import SettingsError

from .binding import Binding

DEFAULT_SIZE: Final = 5  # SQLAlchemy's default for ``pool_size``
DEFAULT_OVERFLOW: Final = 10  # SQLAlchemy's default for ``max_overflow``


def connection_pools(binding: Binding) -> list[ConnectionPool]:
    """Returns the size of each bound engine's pool that has one, with a warning for when it is too small. SQLAlchemy
    does not reveal ``max_overflow``, so only a pool of the default size is assumed to have the default overflow."""
    pools = []
    for is_async in (False, True):
        with suppress(SettingsError):  # the factory has no engine yet
            engine = binding.async_engine if is_async else binding.engine
            if engine is not None and isinstance(engine.pool, QueuePool) and (size := engine.pool.size()) > 0:
                shortage = (
                    f"the pool of SQLAlchemy's {'async ' if is_async else ''}engine has pool_size={size}, so jobs"
                    " may fail while they wait for a connection, unless its max_overflow covers the rest. Raise"
                    " pool_size"
                )
                enough_for = size + DEFAULT_OVERFLOW if size == DEFAULT_SIZE else size
                pools.append(
                    ConnectionPool(enough_for, shortage, for_plain=not is_async, for_async=is_async, max_idle=size)
                )
    return pools
