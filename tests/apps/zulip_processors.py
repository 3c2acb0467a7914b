"""Two handlers that declare no size: a function, and a processor that was written for Zulip."""

import postroom
from postroom.zulip import QueueProcessingWorker, assign_queue

from .acts import act

postroom.assign_queue("function")(act)


@assign_queue("processor")
class Processor(QueueProcessingWorker):
    def consume(self, event):
        act(event)
