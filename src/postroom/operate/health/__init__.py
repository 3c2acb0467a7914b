"""Reads the state of queues and consumers, finds problems, and sends alerts."""
