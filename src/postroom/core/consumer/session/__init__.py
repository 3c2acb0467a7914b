"""The consumer's side of its session with the broker.

``served_queues`` keeps the set of queues, and ``subscriptions`` asks the broker for their events. ``listener``
receives the session's calls, and leaves questions about status and cancellation to ``answers``.
"""
