"""Publishes the events of periodic jobs, once for all consumers."""
