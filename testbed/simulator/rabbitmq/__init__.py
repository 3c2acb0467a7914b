"""A simulated RabbitMQ 3.10 with one node, to which Postroom's real client speaks AMQP 0-9-1 on the virtual clock.

    client      ``use_rabbitmq`` makes it the broker of a machine
    server      exchanges and routing
    queues      quorum queues, classic queues and streams, and their consumers
    channel     the methods of a channel
    connection  frames, the login and the end of a connection
    message     a message, and the headers that the server adds
    timers      the server's thread, and its latency

It has what days without faults need. It has no permissions, alarms, length limits, expiry of queues or of single
messages, and no timeouts for heartbeats or consumers. A method that it lacks ends the simulation.
``tests/testbed/test_simulated_rabbitmq.py`` compares it with the real server.
"""
