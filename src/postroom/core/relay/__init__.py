"""Relays events from the outbox to the broker."""
