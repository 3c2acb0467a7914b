"""Declarations of queues and their workers."""
