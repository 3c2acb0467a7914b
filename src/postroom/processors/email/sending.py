"""Finds the backend that a handler sends with, in Django's ``MAILERS`` or in ``EMAIL_QUEUE_BACKEND``."""

from typing import Any, Final

from django.conf import settings
from django.core import mail
from django.core.exceptions import ImproperlyConfigured
from django.core.mail.backends.smtp import EmailBackend as SMTPBackend
from django.utils.module_loading import import_string

SMTP: Final = "django.core.mail.backends.smtp.EmailBackend"

DEFAULT_CONNECTIONS: Final = 16
MAX_CONNECTIONS: Final = 1000


def max_connections() -> int:
    """Returns ``EMAIL_QUEUE_CONNECTIONS``. Raises ImproperlyConfigured if it is not a valid number."""
    connections = getattr(settings, "EMAIL_QUEUE_CONNECTIONS", DEFAULT_CONNECTIONS)
    if type(connections) is not int or not 1 <= connections <= MAX_CONNECTIONS:
        raise ImproperlyConfigured(
            f"EMAIL_QUEUE_CONNECTIONS is {connections!r}: give a whole number from 1 to {MAX_CONNECTIONS}"
        )
    return connections


def has_mailers() -> bool:
    """Returns whether the project has the setting ``MAILERS`` instead of ``EMAIL_BACKEND``."""
    return hasattr(settings, "MAILERS")


def mailer_alias(mailer: str) -> str:
    """Returns the alias in ``MAILERS`` for a mail's ``mailer``. For "", that is EMAIL_QUEUE_BACKEND or else
    "smtp"."""
    return mailer or getattr(settings, "EMAIL_QUEUE_BACKEND", None) or "smtp"


def backend_class(mailer: str) -> Any:
    """Returns the class of the mailer's backend. Raises KeyError if there is no such mailer, and ImportError if the
    class cannot be imported."""
    if has_mailers():
        return import_string(settings.MAILERS[mailer_alias(mailer)].get("BACKEND", SMTP))
    return import_string(getattr(settings, "EMAIL_QUEUE_BACKEND", None) or SMTP)


def create_backend(mailer: str, **options: Any) -> Any:
    """Returns a new backend for the mailer, without opening a connection. ``options`` replace those of the settings.
    Raises Django's error if there is no such mailer."""
    if not has_mailers():
        return backend_class(mailer)(**options)
    alias = mailer_alias(mailer)
    if not options:
        return mail.mailers[alias]
    options = {**settings.MAILERS[alias].get("OPTIONS", {}), **options, "alias": alias}
    return backend_class(mailer)(**options)


def is_plain_smtp(kind: type) -> bool:
    """Returns whether a backend class sends with the unchanged methods of Django's SMTP backend.

    If so, the handler talks to the server itself. Any other backend is given the message with all its attributes."""
    methods = (getattr(kind, name, None) for name in ("send_messages", "_send"))
    return tuple(methods) == (SMTPBackend.send_messages, SMTPBackend._send)  # type: ignore[attr-defined]
