"""``postroom dashboard``: the pages without a Django project, behind a token."""

import hmac
import secrets
from pathlib import Path
from typing import Any, Final
from wsgiref.simple_server import WSGIRequestHandler

import django
from django.conf import settings
from django.core.servers.basehttp import ThreadedWSGIServer
from django.http import HttpRequest, HttpResponse, HttpResponseBase

from postroom.django.permission import View

COOKIE: Final = "postroom_dashboard"
IDLE_TIMEOUT: Final = 30.0
"""Seconds after which an idle connection is closed."""


def set_up() -> str:
    """Configures Django for these pages, and returns the token. Call it before the application is imported."""
    token = secrets.token_urlsafe(24)
    settings.configure(
        ALLOWED_HOSTS=["*"],  # who has another address than ours has no cookie for it either
        BASE_DIR=Path.cwd(),
        DASHBOARD_TOKEN=token,
        INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "postroom.django"],
        LOGGING_CONFIG=None,
        MIDDLEWARE=[
            "django.middleware.security.SecurityMiddleware",
            "django.middleware.clickjacking.XFrameOptionsMiddleware",
            f"{__name__}.behind_token",
            "django.middleware.csrf.CsrfViewMiddleware",
        ],
        SECRET_KEY=secrets.token_urlsafe(48),
        STATIC_URL="static/",
        TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}],
    )
    django.setup()
    return token


def server(host: str, port: int) -> ThreadedWSGIServer:
    """Returns a server on which to call ``serve_forever``. Raises OSError if it cannot listen at this address."""
    from django.core.wsgi import get_wsgi_application
    from django.urls import include, path
    from django.views.static import serve

    static = path("static/<path:path>", serve, {"document_root": Path(__file__).parents[1] / "static"})
    settings.ROOT_URLCONF = (static, path("", include("postroom.django.dashboard.urls")))
    server = ThreadedWSGIServer((host, port), Handler, ipv6=":" in host)
    server.set_app(get_wsgi_application())
    return server


class Handler(WSGIRequestHandler):
    """Logs nothing, because a URL may contain the token."""

    timeout = IDLE_TIMEOUT

    def log_message(self, format: str, *arguments: Any) -> None:
        return


def behind_token(get_response: View) -> View:
    """Middleware that grants all permissions to requests with the token: first in the URL, then in a cookie."""
    from django.contrib.auth.models import User

    # Browsers send the cookies of one port to the others too.
    token = settings.DASHBOARD_TOKEN.encode()

    def answer(request: HttpRequest) -> HttpResponseBase:
        name = f"{COOKIE}_{request.get_port()}"
        if hmac.compare_digest(request.GET.get("token", "").encode(), token):
            response = HttpResponse(status=302, headers={"Location": request.path})
            response.set_cookie(name, settings.DASHBOARD_TOKEN, httponly=True, samesite="Strict")
            return response
        if not hmac.compare_digest(request.COOKIES.get(name, "").encode(), token):
            text = "Open the address that postroom dashboard has printed. It has the token that you need.\n"
            return HttpResponse(text, status=403, content_type="text/plain")
        request.user = User(username="somebody with the token", is_staff=True, is_superuser=True)
        return get_response(request)

    return answer
