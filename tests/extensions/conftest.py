"""These tests run whole consumers, as those in ``tests/core/consumer`` do."""

import importlib
import sys

import pytest
from cryptography.fernet import Fernet

from postroom.core.runtime.runtime import override
from testbed.waiting import TIMEOUT
from tests.core.consumer.conftest import anywhere, stage

__all__ = ["anywhere", "stage"]

SAAS = "tests.apps.saas"


@pytest.fixture
def saas(anywhere, monkeypatch, own_registry):
    """Imports ``tests.apps.saas`` afresh for each broker, and yields the module."""
    monkeypatch.setenv("POSTROOM_BROKER", anywhere.url)
    monkeypatch.setenv("POSTROOM_ENCRYPTION_KEYS", Fernet.generate_key().decode())
    monkeypatch.setenv("STAGE_FOLDER", str(anywhere.folder))
    override(broker=anywhere.url, publish_timeout=TIMEOUT)
    sys.modules.pop(SAAS, None)
    module = importlib.import_module(SAAS)
    yield module
    module.Session.kw["bind"].dispose()
