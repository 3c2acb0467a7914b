"""``send_event`` refuses an event that the live server would drop."""

import pytest

from postroom.errors import WrongPayload
from postroom.live import send_event


def test_an_event_that_is_nested_too_deeply_is_refused() -> None:
    event: list[object] = []
    for _ in range(900):
        event = [event]
    with pytest.raises(WrongPayload, match="a live event is nested more than 900 levels deep"):
        send_event(event, to="all")
