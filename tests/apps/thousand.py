"""A thousand queues."""

from postroom import assign_queue

from .acts import act

for number in range(1000):
    assign_queue(f"q{number}")(act)
