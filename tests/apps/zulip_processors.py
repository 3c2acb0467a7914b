"""A function and a processor, as a project that comes from Zulip declares them."""

from postroom.zulip import QueueProcessingWorker, assign_queue

from .acts import act

assign_queue("function")(act)


@assign_queue("processor")
class Processor(QueueProcessingWorker):
    def consume(self, event):
        act(event)
