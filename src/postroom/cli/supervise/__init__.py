"""``postroom run``: starts the workers and the other programs of the settings, and keeps them running."""
