"""Runs the dashboard's views in a process that is no Django project.

Django is only a library here. It is never set up, so it has no apps, no database and no middleware, and the process
keeps its time zone and its logging. If the process is a project after all, its settings are left as they are.
"""

import os
import threading
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

from django import template
from django.apps import apps
from django.conf import ENVIRONMENT_VARIABLE, settings
from django.core.exceptions import PermissionDenied, SuspiciousOperation
from django.http import Http404, HttpRequest, HttpResponse, QueryDict, parse_cookie
from django.urls import get_script_prefix, include, path, resolve, set_script_prefix, set_urlconf
from msgspec import Struct

from postroom.errors import SettingsError

TEMPLATES: Final = Path(__file__).parents[1] / "templates"

register = template.Library()
"""Replaces the tags that need a project."""

_lock = threading.Lock()


class Visitor(Struct, frozen=True):
    """A user of the application, who may see the pages.

    Attributes:
        name: The name for the audit log.
        is_superuser: Whether the user has a superuser's default permissions.
        sees_payloads: Says whether the user may see the payloads of the named queue. None selects the default.
        changes: Says whether the user may change the named queue. None selects the default.
        enqueues: Says whether the user may enqueue jobs in the named queue. None selects the default.
        csrf_token: The token for the user's forms.
    """

    name: str
    is_superuser: bool
    sees_payloads: Callable[[str], object] | None
    changes: Callable[[str], object] | None
    enqueues: Callable[[str], object] | None
    csrf_token: str

    def get_username(self) -> str:
        return self.name


def respond(
    visitor: Visitor, method: str, base: str, subpath: str, query: str, form: bytes, cookies: str
) -> HttpResponse:
    """Returns the page at the path ``base + subpath``. The caller has checked the CSRF token, and gives each request
    a context of its own. Raises SettingsError."""
    with _lock:
        _configure()
    urls = _get_urlconf()
    set_script_prefix(base)
    set_urlconf(urls)
    try:
        request: Any = HttpRequest()
        request.method = method
        request.path = base + subpath
        request.user = visitor
        request.COOKIES = parse_cookie(cookies)
        request.GET = QueryDict(query)
        request.POST = QueryDict(form)
        match = resolve(subpath, urls)
        return match.func(request, **match.kwargs)  # type: ignore[no-any-return]
    except Http404:
        return HttpResponse("There is no such page.\n", "text/plain", 404)
    except PermissionDenied:
        return HttpResponse("You do not have permission to change this queue.\n", "text/plain", 403)
    except SuspiciousOperation:
        return HttpResponse("The request has too many fields.\n", "text/plain", 400)


def render(name: str, context: dict[str, Any], visitor: Visitor) -> str:
    return _get_engine().render_to_string(name, {**context, "csrf_token": visitor.csrf_token})


@register.simple_tag
def static(name: str) -> str:
    return quote(f"{get_script_prefix()}static/{name}")


@register.simple_tag
def postroom_pages() -> str:
    return ""


def _configure() -> None:
    if apps.ready or (settings.configured and hasattr(settings, "POSTROOM_WITHOUT_PROJECT")):
        return
    if settings.configured or os.environ.get(ENVIRONMENT_VARIABLE):
        raise SettingsError(
            "this process has Django settings, but Django is not set up: call django.setup() before the dashboard's "
            f"first request, or remove the variable {ENVIRONMENT_VARIABLE}"
        )
    settings.configure(POSTROOM_WITHOUT_PROJECT=True, USE_I18N=False, USE_TZ=False)


@cache
def _get_urlconf() -> Any:
    return (path("", include("postroom.django.dashboard.urls")),)


@cache
def _get_engine() -> template.Engine:
    libraries = {
        "l10n": "django.templatetags.l10n",
        "static": __name__,
        "postroom_pages": __name__,
        "postroom_dashboard": "postroom.django.templatetags.postroom_dashboard",
    }
    return template.Engine(dirs=[str(TEMPLATES)], libraries=libraries)
