"""The table ``results``, which stores the checkpoints of flows and the results of events."""
