"""A Django test that records the median CPU seconds of an enqueue and its ``drain()``."""

import time
from statistics import median

from django.test import TestCase
from shop0.jobs import pack_0

from postroom.testing import PostroomMixin
from testbed.apps.record import record


class DrainTests(PostroomMixin, TestCase):
    def test_drain(self) -> None:
        seconds = []
        for order in range(15):
            began = time.process_time()
            pack_0.enqueue(order)
            assert self.drain().done == 1
            seconds.append(time.process_time() - began)
        record(str(median(seconds)))
