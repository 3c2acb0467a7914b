"""For tests: shows what was published, and runs the handlers in the test's process.

With pytest, the fixture ``postroom``::

    def test_an_invite_is_sent(postroom, mailoutbox):
        invite("ada@example.com")
        postroom.drain()
        assert len(mailoutbox) == 1

With unittest or Django's TestCase, ``PostroomMixin`` gives the test ``self.drain()`` and ``self.published(queue)``.
``advance`` steps through time instead. With ``eager``, jobs run as soon as they are enqueued.

``faults`` simulates duplicate deliveries and crashes. pytest imports this module in every project, so it imports
little.
"""

from .fault_mode import faults
from .mixin import PostroomMixin
lazy from .room import PostroomFixture

__all__ = ["PostroomFixture", "PostroomMixin", "faults"]
