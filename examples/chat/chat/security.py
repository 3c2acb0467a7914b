"""Lets browsers load only our own files, and connect only to our own host."""

from collections.abc import Callable

from django.conf import settings
from django.http import HttpRequest, HttpResponse

POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self' {live}; "
    "form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
)


class ContentSecurityPolicy:
    def __init__(self, get_response: Callable[[HttpRequest], HttpResponse]) -> None:
        self.get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponse:
        response = self.get_response(request)
        # Django's error pages in development have inline styles.
        if not (settings.DEBUG and response.status_code in (404, 500)):
            host = request.get_host().rpartition(":")[0] or request.get_host()
            live = f"http://{host}:* ws://{host}:*"  # a restart may move the live server to another port
            response.headers.setdefault("Content-Security-Policy", POLICY.format(live=live))
        return response
