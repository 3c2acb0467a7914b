"""A queue whose attempts can be found in the history."""

from postroom import Queue, assign_queue

from .acts import Act, act

assign_queue(Queue("orders", Act, search_by=["order"]), prefetch=10)(act)
