"""The transactional outbox: a table in the application's database, in which its transactions store events."""
