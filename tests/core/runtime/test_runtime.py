"""The first publish of a process waits for the broker's modules."""

import time

import pytest

from postroom.base.wire.message import Message, new_id
from postroom.brokers.base import Broker
from postroom.core.runtime import runtime
from postroom.errors import NotPublished


def import_slowly(seconds: float, monkeypatch: pytest.MonkeyPatch) -> None:
    new_broker = runtime.new_broker

    def slowly(*arguments: str, **keywords: str) -> Broker:
        time.sleep(seconds)
        return new_broker(*arguments, **keywords)

    monkeypatch.setattr(runtime, "new_broker", slowly)
    runtime.override(broker="memory://slow-imports", publish_timeout=0.1)


@pytest.mark.slow
def test_slow_imports_neither_fail_a_publish_nor_use_up_its_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    import_slowly(5.5, monkeypatch)
    _, timeout = runtime.current().broker_for([Message(new_id(), b"{}", {}, time.time())])
    assert timeout == 0.1


def test_imports_that_hang_fail_the_publish(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runtime, "IMPORT_TIMEOUT", 0.1)
    import_slowly(1.0, monkeypatch)
    with pytest.raises(NotPublished, match="could not import the broker's modules"):
        runtime.current().broker_for([Message(new_id(), b"{}", {}, time.time())])
