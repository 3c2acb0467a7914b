"""The system check that the workers have a backend to send with."""

from collections.abc import Iterator
from typing import Any

from django.core import checks
from django.core.exceptions import ImproperlyConfigured

from .backend import EmailBackend, target_mailers
from .sending import backend_class, create_backend, has_mailers, is_plain_smtp, mailer_alias


@checks.register
def check_backends(app_configs: Any = None, **kwargs: Any) -> list[checks.CheckMessage]:
    """Reports an error (postroom.E010) for each backend that the workers cannot send with. Its mails would wait in
    the queue."""
    hint = (
        'Add it to MAILERS, with the real mail server. Without EMAIL_QUEUE_BACKEND its name is "smtp".'
        if has_mailers()
        else "EMAIL_QUEUE_BACKEND names the backend that really sends the mails. Correct it, or remove it."
    )
    return [checks.Error(message, hint=hint, id="postroom.E010") for message in dict.fromkeys(_backend_errors())]


def _backend_errors() -> Iterator[str]:
    for mailer in target_mailers():
        name = mailer_alias(mailer)
        try:
            kind = backend_class(mailer)
            if issubclass(kind, EmailBackend):
                yield f"Workers send mails with {name!r}, which puts them into the queue again."
            elif has_mailers() and is_plain_smtp(kind):
                create_backend(mailer)  # only SMTP: other backends may need keys that only workers have
        except KeyError:
            yield f"Workers send mails with the mailer {name!r}, which does not exist."
        except (ImportError, ImproperlyConfigured) as error:
            yield f"Workers cannot send mails with {name!r}: {error}"
