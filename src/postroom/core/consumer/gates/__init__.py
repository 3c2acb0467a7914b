"""A queue's *gate* decides which of the events in this consumer may start, and how many the consumer should hold.

``gate.Gate`` is open, and is the gate of a queue without keyed options. ``keyed_gates`` has the two others:
``BrokerLines`` for a broker that keeps lines, and ``LocalKeys`` for RabbitMQ. Its class ``Gates`` chooses one.
"""
