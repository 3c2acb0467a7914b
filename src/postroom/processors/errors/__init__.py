"""Error tracking for servers and browsers: add ``"postroom.processors.errors"`` to INSTALLED_APPS.

Programs report errors with Sentry's SDKs. Each second's errors are counted by kind in memory, and published to the
queue ``errors``. Workers store them for the pages, and send notification mails."""
