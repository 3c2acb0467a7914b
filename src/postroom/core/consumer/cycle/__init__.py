"""The way of an event from its delivery to its settlement. Begin with ``cycle``."""
