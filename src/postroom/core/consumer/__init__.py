"""The consumer: the parent process, which holds the broker connection and runs no user code.

Begin with ``cycle``, which leads an event from its delivery to its end. ``executor_pool`` sends it to an executor,
and ``settlement`` acknowledges, retries or buries it. ``in_flight`` tracks the event meanwhile.
"""
