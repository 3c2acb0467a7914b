"""Runs the events of a group of queues in executors, and keeps those executors working."""
