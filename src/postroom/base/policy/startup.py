"""What a consumer tells its extensions when it starts, and what they may decide."""

from typing import Literal

from msgspec import Struct

from .concurrency import DEFAULT_CEILING


class PoolFlags(Struct, frozen=True):
    """The command's flags that size its pools, and the machine's limits. A flag that was not given is None.

    Attributes:
        cores: The number of cores that the consumer may use.
        memory: The bytes that jobs may use. It overrides what the consumer detects.
        connections: The database connections that jobs may use. It overrides what the consumer detects.
        max_concurrency: The ceiling of the jobs that declare none.
        open_files: Each process's limit of open files, if jobs could reach it.
    """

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
    """Whether the consumer must call ``Extension.on_consumer``."""
