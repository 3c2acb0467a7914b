"""A runner for ``manage.py test`` that makes every test eager."""

import unittest
from functools import partial

from django.test.runner import DiscoverRunner

from .room import open_room
from .setup_room import open_setup_room

__all__ = ["EagerRunner"]


class _EagerSuite(unittest.TestSuite):
    """Django builds flat suites of this class, also for each process of ``--parallel``."""

    def run(self, result: unittest.TestResult, debug: bool = False) -> unittest.TestResult:
        for test in self:
            # A TestCase calls ``run`` after it has begun its transaction, which the test's queues must know.
            vars(test)["run"] = partial(_run_eagerly, test)
        with open_setup_room(eager=True):
            return super().run(result, debug)


def _run_eagerly(test: unittest.TestCase | unittest.TestSuite, result: unittest.TestResult) -> object:
    del vars(test)["run"]
    with open_room() as room:
        room.eager = True
        return test.run(result)


class EagerRunner(DiscoverRunner):
    """Gives every test empty queues in memory, and runs its jobs as soon as they are enqueued or committed. Name it
    in the setting ``TEST_RUNNER``. A class with ``PostroomMixin`` can opt out with ``eager = False``."""

    test_suite = _EagerSuite
