"""Module paths that stored data refers to.

This folder is on ``postroom.__path__``, so ``legacy/queues`` is imported as ``postroom.queues``. No code of Postroom
imports it.
"""
