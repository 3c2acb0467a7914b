"""These tests run whole consumers, as those in ``tests/consumer`` do."""

from tests.consumer.conftest import stage

__all__ = ["stage"]
