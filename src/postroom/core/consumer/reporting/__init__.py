"""Watches the running consumer, and reports to checks, to its supervisor and to the log."""
