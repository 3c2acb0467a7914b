"""The consumer: the parent process, which holds the broker connection and runs no user code.

Begin with ``cycle``, which leads an event from its delivery to its settlement. ``session`` gets the event from the
broker, and ``pool`` runs it in an executor. ``assembly`` connects the parts, and the README lists their layers.
"""
