"""Values that are read in the background."""

import threading
from types import SimpleNamespace

import pytest

from postroom.django.dashboard import background
from testbed.waiting import TIMEOUT


@pytest.mark.parametrize(("idle", "shown"), [(3, "no problems"), (30, "a problem")])
def test_only_a_recent_value_stands_in_for_a_slow_read(
    monkeypatch: pytest.MonkeyPatch, idle: float, shown: str
) -> None:
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(background, "time", clock)
    answers, values = threading.Event(), ["a problem", "no problems"]

    def read() -> str:
        answers.wait(TIMEOUT)
        return values.pop()

    cached = background.BackgroundCache(read, 2, timeout=0)
    answers.set()
    assert cached.get() == "no problems"
    answers.clear()
    clock.monotonic = lambda: idle
    if shown == "a problem":
        threading.Timer(0.1, answers.set).start()
    assert cached.get() == shown
    answers.set()
