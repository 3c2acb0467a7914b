"""What a consumer tells its extensions when it starts, and what they may decide."""

from typing import Literal

from msgspec import Struct

from .concurrency import DEFAULT_CEILING


class PoolFlags(Struct, frozen=True):
    """The command's flags that size its pools, or None for those not given, and its number of ``cores``.
    ``memory``, in bytes, and ``connections`` override what the consumer finds. ``max_concurrency`` is the ceiling of
    the jobs that declare none. ``open_files`` is the limit of each process, if jobs could reach it."""

    processes: int | None = None
    threads: int | None = None
    concurrency: int | None = None
    cores: int = 1
    memory: int | None = None
    connections: int | None = None
    max_concurrency: int = DEFAULT_CEILING
    open_files: int | None = None


class Startup(Struct):
    """How a consumer starts, which ``Extension.on_startup`` may change."""

    queues: list[str] = []
    """The queues to serve. It is empty if the command names none."""
    main_process: Literal["parent", "executor"] | None = None
    """The role of the process that has imported the application, for the queues with ``needs_main_process``.
    As their ``parent`` it runs no events, and forks their executors whether or not that seems safe.
    Otherwise it is their only ``executor``. In both roles it calls ``on_consumer``."""
    announces: bool = False
    """``on_consumer`` must be called."""
