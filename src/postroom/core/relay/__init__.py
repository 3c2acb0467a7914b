"""Relays events from the outbox to the broker, and from a job's name to its shared queue."""
