"""The connection class that Python 3.12.0 to 3.12.3 use, tested on any Python."""

from pathlib import Path

import pytest

from postroom.base.wire.message import Message
from postroom.brokers.sqlite import connection, placeholders
from postroom.brokers.sqlite.broker import SQLiteBroker


@pytest.mark.filterwarnings("error::DeprecationWarning")
def test_values_are_bound_by_name(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "FACTORY", placeholders.ByName)
    broker = SQLiteBroker(f"sqlite:///{path}")
    sent = [Message(f"id{number}", b"%d" % number, {"n": number}, float(number)) for number in range(13)]
    try:
        broker.publish("q", sent, 0, 30)
        assert list(broker.peek("q", 20)) == sent
    finally:
        broker.close()
