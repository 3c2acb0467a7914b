"""Declarations of queues and their handlers."""
