"""Who may see pages about the site. By default staff and superusers. A setting can name a function that decides."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from django.conf import settings
from django.contrib.auth.decorators import user_passes_test
from django.core.exceptions import PermissionDenied
from django.http import HttpResponseBase
from django.urls import NoReverseMatch, Resolver404, resolve, reverse
from django.utils.functional import lazy
from django.utils.module_loading import import_string

from .schemas import has_users_per_tenant, selected_schema

View = Callable[..., HttpResponseBase]

EMAIL_QUEUES: Final = ("email", "email_bulk", "inbound_mail", "inbound_mail_parsed")
"""The email queues. By default nobody sees their payloads, which contain links that reset a password."""

_PAGES_OF_ALL_TENANTS: Final = ("DASHBOARD_VISIBLE_TO", "ERRORS_VISIBLE_TO", "SLOW_QUERIES_VISIBLE_TO")


def visible_to(setting: str) -> Callable[[View], View]:
    """Returns a view decorator that admits the users whom ``may_see`` accepts. It redirects anonymous users to the
    login, and raises PermissionDenied for the others."""

    def may_look(user: Any) -> bool:
        if user.is_authenticated and not may_see(setting, user):
            raise PermissionDenied
        return bool(user.is_authenticated)

    return user_passes_test(may_look, lazy(_login_url, str)())


def may_see(setting: str, user: Any) -> bool:
    """Returns whether the function that this setting names accepts the user. Without the setting, staff and
    superusers are accepted. A custom user model may lack either attribute. Those of one tenant of django-tenants are
    not accepted for a page that shows the data of all."""
    is_privileged = getattr(user, "is_staff", False) or getattr(user, "is_superuser", False)
    if setting in _PAGES_OF_ALL_TENANTS and selected_schema() and has_users_per_tenant():
        is_privileged = False
    return allowed(setting, is_privileged, user)


def may_see_payloads(user: Any, queue: str) -> bool:
    """Returns whether the user may see this queue's payloads, and the errors and names that come from them."""
    return allowed("DASHBOARD_PAYLOADS_VISIBLE_TO", sees_payloads_by_default(user, queue), user, queue)


def sees_payloads_by_default(user: Any, queue: str) -> bool:
    """Returns whether the user may see this queue's payloads if no function decides: superusers, except for email."""
    return getattr(user, "is_superuser", False) and queue not in EMAIL_QUEUES


def _login_url() -> str:
    if not settings.is_overridden("LOGIN_URL"):
        try:
            resolve(settings.LOGIN_URL)
        except Resolver404:
            with suppress(NoReverseMatch):
                return reverse("admin:login")
    return str(settings.LOGIN_URL)


def allowed(setting: str, default: bool, *arguments: Any) -> bool:
    """Calls the permission function that this setting names. Returns ``default`` if the setting is missing."""
    path = getattr(settings, setting, None)
    return bool(import_string(path)(*arguments)) if path else default
