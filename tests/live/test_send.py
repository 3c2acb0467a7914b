"""``send_event`` refuses an event that the live server would drop, or that strangers would receive."""

import pytest

from postroom.errors import PostroomError, WrongPayload
from postroom.live import send_event


def test_an_event_that_is_nested_too_deeply_is_refused() -> None:
    event: list[object] = []
    for _ in range(900):
        event = [event]
    with pytest.raises(WrongPayload, match="a live event is nested more than 900 levels deep"):
        send_event(event, to="all")


@pytest.mark.parametrize("to", ["user:None", ["all", "user:None:orders"]])
def test_an_audience_without_an_id_is_refused(to: str | list[str]) -> None:
    with pytest.raises(PostroomError, match="because its id is None"):
        send_event("a guest's order", to=to)
