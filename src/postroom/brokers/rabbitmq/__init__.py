"""The RabbitMQ broker: quorum queues and publisher confirms, on one node or a cluster.

- ``broker`` implements ``brokers.base``, and ``control`` serves the commands.
- ``diagnose`` serves the doctor. ``policies``, ``probes`` and ``dropped_letters`` find what a policy harms.
- Publishing: ``publisher`` passes messages from any thread to ``sender``. ``requests`` also waits for replies.
- Consuming: a ``session`` has one ``subscription`` per queue. ``republish`` publishes its retries and dead letters.
  A ``window`` keeps a subscription within its prefetch, and ``census`` counts the workers behind the consumers.
- ``returns``, ``suspects`` and ``starts`` keep the notes from which a consumer learns what happened before a crash.
- ``shards`` divides a queue's keys among the sessions, and ``offers`` hands them over while events still run.
- ``topology`` names the exchanges and queues, and ``messages`` encodes and decodes AMQP properties.
- ``absences`` remembers which optional queues do not exist, so that RabbitMQ's log stays quiet.
- ``adoption`` has what is different on a queue that another program has declared.
- ``delays`` has the delay queues, and ``unroutable`` recovers delayed events whose queue was missing.
  ``old_data`` frees those that release 0.1 has left in the delay queues.
- ``due_times`` keeps delayed events from running early.
- ``ready_events``, ``dead_letters`` and ``delayed_events`` read waiting events with ``browse`` or ``rotation``.
  ``readers`` makes them take turns.
- Only ``amqp`` knows the wire protocol. Its ``names`` adds the project's namespace to every name.
"""
