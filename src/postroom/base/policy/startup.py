"""What a consumer tells its extensions when it starts, and what they may decide."""

from typing import Literal

from msgspec import Struct

from .concurrency import DEFAULT_CEILING


class PoolFlags(Struct, frozen=True):
    """The flags of ``process_queue`` that size its pool, or None for those not given, and its number of ``cores``.
    ``adapts`` is true for ``postroom worker``. Its ``memory``, in bytes, and its ``connections`` override what it
    finds. ``max_concurrency`` is the ceiling of the jobs that declare none. ``open_files`` is the limit of each
    process, if jobs could reach it."""

    processes: int | None = None
    threads: int | None = None
    concurrency: int | None = None
    cores: int = 1
    adapts: bool = False
    memory: int | None = None
    connections: int | None = None
    max_concurrency: int = DEFAULT_CEILING
    open_files: int | None = None


class Startup(Struct):
    """How a consumer starts, which ``Extension.on_startup`` may change."""

    queues: list[str] = []
    """The queues to serve. It is empty if the command names none."""
    main_process: Literal["parent", "executor"] | None = None
    """The role of the process that has imported the application, if the queues with ``process_pool`` depend on what
    it has started. As their ``parent`` it runs no events, and forks their executors whether or not that seems safe.
    Otherwise it is their only ``executor``. In both roles it calls ``on_consumer``."""
    announces: bool = False
    """``on_consumer`` must be called."""
