"""Gives each test its own registry."""

import pytest


@pytest.fixture(autouse=True)
def isolated_test(own_registry: None) -> None:
    """Applies ``own_registry`` to every test in this folder."""
