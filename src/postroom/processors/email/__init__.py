"""Sends mail in the background. To use it, add ``"postroom.processors.email"`` to INSTALLED_APPS, and set

    EMAIL_BACKEND = "postroom.processors.email.EmailBackend"    # or a mailer in MAILERS

Then every mail that any Django code sends becomes an event, and a worker sends it.
"""

from .backend import EmailBackend
from .signals import mail_refused, mail_sent

__all__ = ["EmailBackend", "mail_refused", "mail_sent"]
