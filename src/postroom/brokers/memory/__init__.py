"""An in-memory broker for tests. Its queues behave like the durable ones, but end with the process."""

from .broker import MemoryBroker
from .session import MemorySession

__all__ = ["MemoryBroker", "MemorySession"]
