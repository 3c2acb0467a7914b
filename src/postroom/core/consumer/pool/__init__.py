"""Runs the events of a group of queues in executors, and keeps those executors working.

``placement`` creates the pools. In each, ``dispatcher`` chooses the next events, ``executor_pool`` sends them and
handles their outcomes, and ``members`` starts, retires and replaces the executors. ``quarantine`` runs the suspects
of a crash in executors of its own.
"""
