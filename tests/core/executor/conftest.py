"""These tests run whole consumers, as those in ``tests/core/consumer`` do."""

from tests.core.consumer.conftest import stage

__all__ = ["stage"]
