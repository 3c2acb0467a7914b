"""For ``unittest.TestCase`` and Django's."""

import unittest
from functools import wraps
from typing import TYPE_CHECKING, Any

from postroom.base.system.durations import Duration
from postroom.base.system.windows import IS_WINDOWS, refuse_windows
lazy from postroom.core.queues.queue import QueueLike

lazy from .drained import Drained
lazy from .room import LiveEvent, LiveOutcome, Room, current_room, open_room, set_eager
lazy from .setup_room import open_setup_room


class PostroomMixin:
    """Replaces the broker by queues in memory, which are empty at the start of each test.

    Put it before the TestCase: ``class InviteTests(PostroomMixin, TestCase)``. The transaction of Django's TestCase
    never commits. So ``published`` and ``drain`` do what the commit would do. The methods are those of the pytest
    fixture ``postroom``.

    With ``eager = True``, a job runs as soon as it is enqueued, or its transaction commits. Set it on the class, or
    on ``self`` in a test. The default, None, follows the suite.
    """

    eager: bool | None = None

    def __init_subclass__(cls, **options: Any) -> None:
        """Gives the class's setup and teardown queues in memory. Overriding these methods would not suffice, because
        subclasses often call ``super()`` late or never."""
        super().__init_subclass__(**options)
        if IS_WINDOWS:
            return
        for name in ("setUpClass", "tearDownClass", "doClassCleanups"):
            if hasattr(cls, name):
                _run_in_setup_room(cls, name)

    if not TYPE_CHECKING:  # a type checker would accept every name

        def __setattr__(self, name: str, value: Any) -> None:
            super().__setattr__(name, value)
            if name == "eager" and isinstance(value, bool):
                set_eager(value)

    def run(self, result: unittest.TestResult | None = None) -> unittest.TestResult | None:
        """Runs the test with empty in-memory queues in place of the broker. ``setUp`` cannot do that, because tests
        override it."""
        if IS_WINDOWS:
            self.setUp = refuse_windows  # an exception here would end the whole run instead of this test
            return super().run(result)  # type: ignore[misc,no-any-return]
        with open_room() as room:
            if isinstance(self.eager, bool):
                room.eager = self.eager
            return super().run(result)  # type: ignore[misc,no-any-return]

    def published(self, queue: QueueLike) -> list[Any]:
        """Returns the jobs that the test has enqueued on this queue. See ``PostroomFixture.published``."""
        return _room().published(queue)

    def live_events(self) -> list[LiveEvent]:
        """Returns the live events that the test has sent. See ``PostroomFixture.live_events``."""
        return _room().live_events()

    def outcomes(self) -> list[LiveOutcome]:
        """Returns the outcomes that were sent to pages. See ``PostroomFixture.outcomes``."""
        return _room().outcomes()

    def revoked(self) -> list[str]:
        """Returns the users whose live connections the test has revoked. See ``PostroomFixture.revoked``."""
        return _room().revoked()

    def drain(self, raises: bool = True, *, timeouts: bool = True) -> Drained:
        """Runs the jobs that are waiting. See ``PostroomFixture.drain``."""
        return _room().drain(raises=raises, timeouts=timeouts)

    async def adrain(self, raises: bool = True, *, timeouts: bool = True) -> Drained:
        """Runs the jobs that are waiting. See ``PostroomFixture.adrain``."""
        return await _room().adrain(raises=raises, timeouts=timeouts)

    def advance(self, duration: Duration, raises: bool = True, *, schedules: bool = True) -> Drained:
        """Moves the clock forward, and runs the jobs that become due. See ``PostroomFixture.advance``."""
        return _room().advance(duration, raises=raises, schedules=schedules)

    async def aadvance(self, duration: Duration, raises: bool = True, *, schedules: bool = True) -> Drained:
        """Moves the clock forward, and runs the jobs that become due. See ``PostroomFixture.aadvance``."""
        return await _room().aadvance(duration, raises=raises, schedules=schedules)


def _run_in_setup_room(owner: Any, name: str) -> None:
    """Wraps a class method. An inherited one is looked up at each call, because a subclass may add base classes."""
    own_method = vars(owner).get(name)

    @wraps(getattr(owner, name))
    def wrapper(cls: Any, *arguments: Any, **options: Any) -> Any:
        method = getattr(super(owner, cls), name) if own_method is None else own_method.__get__(None, cls)
        with open_setup_room(eager=cls.eager if isinstance(cls.eager, bool) else None):
            return method(*arguments, **options)

    setattr(owner, name, classmethod(wrapper))


def _room() -> Room:
    # Not an attribute of the test, because Django's parallel runner pickles failed tests.
    return current_room()
