"""What is left of the package ``postroom.consumer`` of release 92c4fb24."""
