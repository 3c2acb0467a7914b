"""What is left of the package ``postroom.queues`` of release 92c4fb24."""
