"""Sends push notifications to phones and browsers. To use it, add ``"postroom.processors.push"`` to INSTALLED_APPS.

``devices`` registers devices, and ``notifications`` sends to them. An event in the queue ``push`` addresses many
users. Its handler fans it out into one event per device in the queue ``push_devices``, so that each device is retried
separately.

Experimental: it is tested with local servers that behave as the push services are documented to, but no real phone
has received a notification from it yet."""
