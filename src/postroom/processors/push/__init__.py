"""Sends push notifications to phones and browsers. To use it, add ``"postroom.processors.push"`` to INSTALLED_APPS.

``devices`` registers devices, and ``notifications`` sends to them. An event in the queue ``push`` addresses many
users. Its handler sends a single push itself. Each device of an announcement, and each that has failed, gets an
event in the queue ``push_devices``, so that it is retried separately.

Experimental: it is tested with local servers that behave as the push services are documented to, but no real phone
has received a notification from it yet."""
