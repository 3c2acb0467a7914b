"""What is left of the package ``postroom.supervise`` of release 92c4fb24."""
