"""Publishes events, sends requests and cancels events."""
