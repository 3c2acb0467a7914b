"""The consumer: the parent process, which holds the broker connection and runs no user code.

``deliveries`` receives an event from the broker, ``executor_pool`` sends it to an executor, and ``settlement``
acknowledges, retries or buries it. ``in_flight`` tracks the event meanwhile.
"""
