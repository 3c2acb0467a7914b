"""Durable queues in the tables of a PostgreSQL database, for any number of machines."""
