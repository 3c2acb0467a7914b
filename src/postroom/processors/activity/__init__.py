"""Records who uses the site, when, and which pages they view: add ``"postroom.processors.activity"`` to
INSTALLED_APPS.

The middleware counts page views in memory, and publishes the counts every few seconds to the queue ``user_activity``.
The handler stores them, and the views show them as a report."""
