"""The code that the SQLite and PostgreSQL brokers share. Each broker brings its own SQL.

- ``broker``: administration of queues. A broker subclasses ``TableBroker`` and provides ``Statements``.
- ``session``: ``TableSession``, the part of a consumer's session that runs on the asyncio loop.
- ``session_thread``: the part that talks to the database. A broker subclasses ``SessionThread``.
- ``commands``: requests from the loop to that thread. A broker implements ``Turn``, which executes them.
- ``claims``: the size of claims and the length of leases. A broker subclasses ``TableSubscription``.
- ``publish``: batches the publishes of all threads. A broker subclasses ``TablePublisher``.
- ``requests``: requests and their replies. A broker implements ``Replies``, which reads the table.
- ``watch``, ``sleeper``: a thread that waits for rows from other processes, and its interruptible sleep.
- ``error_backoff``: backoff and logging after errors.
- ``columns``, ``answers``: the encodings of messages, and of consumers' answers to questions."""
