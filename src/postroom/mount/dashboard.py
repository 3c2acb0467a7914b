"""The mounted dashboard: admits the application's users, refuses forged forms, and serves the static files."""

import hmac
import secrets
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from typing import Any, Final
from urllib.parse import parse_qsl, quote

from postroom.base.system.threads import in_background
lazy from postroom.django.dashboard import without_project

from .route import MAX_BODY, Request, Response, plain
from .users import flag, logged_in, name_of

COOKIE: Final = "postroom_csrf"
STATIC: Final = "/static/postroom/"
FOLDER: Final = Path(__file__).parents[1] / "django" / "static" / "postroom"
TYPES: Final = {".css": "text/css; charset=utf-8", ".js": "text/javascript; charset=utf-8", ".svg": "image/svg+xml"}
HEADERS: Final = [
    ("X-Frame-Options", "DENY"),
    ("X-Content-Type-Options", "nosniff"),
    ("Referrer-Policy", "same-origin"),
]


class Dashboard:
    """Answers the requests for a mounted dashboard. The arguments are those of ``mount_dashboard``."""

    def __init__(
        self,
        visible_to: Callable[[Any], object] | None,
        payloads_visible_to: Callable[[Any, str], object] | None,
        changed_by: Callable[[Any, str], object] | None,
        enqueued_by: Callable[[Any, str], object] | None,
    ) -> None:
        self._visible_to = visible_to or (lambda user: flag(user, "is_staff") or flag(user, "is_superuser"))
        self._payloads_visible_to = payloads_visible_to
        self._changed_by = changed_by
        self._enqueued_by = enqueued_by

    def answer(self, request: Request) -> Future[Response]:
        """Returns a future for the dashboard's response, which is computed on a new thread and in an empty context.
        So what an action publishes never joins the transaction in which the application has read its user, and which
        nobody commits."""
        return in_background(partial(self._answer, request), "postroom-dashboard")

    def _answer(self, request: Request) -> Response:
        user = request.user
        if not request.call(logged_in, user):
            return plain(403, "Sign in to see the dashboard.")
        if not request.call(self._visible_to, user):
            return plain(
                403, "You may not see the dashboard. The argument visible_to of mount_dashboard decides that."
            )
        if not request.path:
            return plain(302, "", ("Location", quote(f"{request.base}/")))
        if request.path == "/favicon.ico":
            return _static("icon.svg")
        if request.path.startswith(STATIC):
            return _static(request.path.removeprefix(STATIC))
        if len(request.body) > MAX_BODY:
            return plain(413, f"A form may have {MAX_BODY:,} bytes.")
        if request.method == "POST" and (reason := _csrf_failure(request)):
            return plain(403, f"Nothing was changed, because {reason}.")
        return self._page(request)

    def _page(self, request: Request) -> Response:
        def rule(function: Callable[[Any, str], object] | None) -> Callable[[str], object] | None:
            return None if function is None else partial(request.call, function, request.user)

        secret = request.cookie(COOKIE) or secrets.token_urlsafe(32)
        visitor = without_project.Visitor(
            request.call(name_of, request.user),
            is_superuser=request.call(flag, request.user, "is_superuser"),
            sees_payloads=rule(self._payloads_visible_to),
            changes=rule(self._changed_by),
            enqueues=rule(self._enqueued_by),
            csrf_token=_token(secret, secrets.token_hex(8)),
        )
        page = without_project.respond(
            visitor,
            request.method,
            request.base,
            request.path,
            request.query,
            request.body,
            request.headers.get("cookie", ""),
        )
        headers = [*page.items(), *HEADERS]
        headers += [("Set-Cookie", cookie.OutputString()) for cookie in page.cookies.values()]
        if not request.cookie(COOKIE):
            headers.append(request.set_cookie(COOKIE, secret, f"{request.base}/"))
        return Response(page.status_code, headers, page.content)


def _static(name: str) -> Response:
    file = next((path for path in FOLDER.iterdir() if path.name == name and path.suffix in TYPES), None)
    if file is None:
        return plain(404, "There is no such file.")
    headers = [("Content-Type", TYPES[file.suffix]), ("Cache-Control", "private, max-age=300")]
    return Response(200, [*headers, *HEADERS], file.read_bytes())


def _csrf_failure(request: Request) -> str:
    """Returns why a form fails the CSRF check, or an empty string if it passes. Its token must match the cookie,
    which any server process can check. A neighbouring site can set cookies, so the form must come from the same
    origin too. The scheme is ignored, because a proxy may have ended the TLS connection."""
    headers = request.headers
    if "sec-fetch-site" in headers:
        if headers["sec-fetch-site"] != "same-origin":
            return "the form was sent from another site"
    elif "origin" in headers:
        hosts = (headers.get("host"), headers.get("x-forwarded-host"))
        if headers["origin"].partition("://")[2] not in hosts:
            return "the form was sent from another site, or a proxy does not pass on the header Host with its port"
    secret = request.cookie(COOKIE)
    form_token = dict(parse_qsl(request.body.decode(errors="replace"))).get("csrfmiddlewaretoken", "")
    if not secret or not hmac.compare_digest(
        form_token.encode(), _token(secret, form_token.partition(".")[0]).encode()
    ):
        return "the form's CSRF token does not match its cookie: reload the page, and try again"
    return ""


def _token(secret: str, salt: str) -> str:
    """Returns a form's token. The salt makes it differ on each page, so that compression does not reveal it."""
    return f"{salt}.{hmac.digest(secret.encode(), salt.encode(), 'sha256').hex()}"
