"""The RabbitMQ broker: quorum queues and publisher confirms, on one node or a cluster.

- ``broker`` implements ``brokers.base``, and ``control`` serves the commands.
- ``diagnose`` serves the doctor. ``policies``, ``probes`` and ``dropped_letters`` find what a policy harms.
- Publishing: ``publisher`` passes messages from any thread to ``sender``. ``requests`` also waits for replies.
- Consuming: a ``session`` has ``subscriptions``, which keeps one ``subscription`` per queue. Their events pass
  ``arrivals``, and ``copies`` has ``republish`` publish retries and dead letters. All share a ``session_link``.
  A ``window`` keeps a subscription within its prefetch, and ``census`` counts the workers behind the consumers.
- ``notes`` keeps a held event's attempts, crashes and start in a ``note_stream``, for the next consumer.
- ``shards`` divides a queue's keys among the sessions, and ``offers`` hands them over while events still run.
  ``transfers`` moves them from a busy session to one that has room.
- ``topology`` names the exchanges and queues, and ``messages`` encodes and decodes AMQP properties.
- ``absences`` remembers which optional queues do not exist, so that RabbitMQ's log stays quiet.
- ``adoption`` has what is different on a queue that another program has declared.
- ``delays`` has the delay queues, and ``unroutable`` recovers delayed events whose queue was missing.
  ``old_data`` frees those that release 0.1 has left in the delay queues.
- ``due_times`` keeps delayed events from running early.
- ``ready_events``, ``dead_letters`` and ``delayed_events`` read waiting events with ``browse`` or ``rotation``.
  ``readers`` makes them take turns, and ``shared_reading`` lets lookups of delayed events share one.
- Only ``amqp`` knows the wire protocol. Its ``names`` adds the project's namespace to every name.
"""
