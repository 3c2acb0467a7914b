"""Tracks who is online. To use it, add ``"postroom.processors.presence"`` to INSTALLED_APPS.

Live servers report their connected users to the queue ``presence``. The handler stores the reports, and sends each
change as a live event to the audiences that may see it: ``{"type": "presence", "online": ["7"], "offline": ["9"]}``,
with user ids."""
