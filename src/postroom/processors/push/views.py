"""The views that register browsers and serve ``push.js`` and ``worker.js``.

The scripts are not static files, because browsers accept a service worker only from the site's own origin, and
because ``push.js`` finds the other URLs relative to its own."""

import json
import time
from pathlib import Path

from django.contrib.auth.decorators import login_not_required
from django.core.exceptions import PermissionDenied
from django.http import HttpRequest, HttpResponse, JsonResponse
from django.middleware.csrf import get_token
from django.urls import get_script_prefix
from django.views.decorators.csrf import csrf_protect
from django.views.decorators.http import conditional_page, require_http_methods, require_safe

from postroom.django.toolkit import atomic_for, on_primary
from postroom.processors.users import id_of

from .devices import address_digest, auth_hash, register_browser, unregister
from .logins import SESSION_KEY, bind, needs_binding
from .models import Device
lazy from .signing import public_key

REGISTRATION_RENEWAL_INTERVAL = 86400.0
"""Seconds after which a browser registers again, which shows that it is still in use."""


@login_not_required  # a script needs a 403, not a redirect to the login page
@require_http_methods(["GET", "POST", "DELETE"])
@csrf_protect
def browser(request: HttpRequest) -> HttpResponse:
    """Registers (POST) or unregisters (DELETE) this browser for the signed-in user. GET returns the user's id, the
    VAPID public key, a CSRF token and the state of the registration."""
    if not request.user.is_authenticated:
        raise PermissionDenied
    if request.method == "GET":
        registered = on_primary(Device.objects).filter(
            user=id_of(request.user),
            digest=request.session.get(SESSION_KEY, ""),
            session=auth_hash(request.user),
            registered__gt=time.time() - REGISTRATION_RENEWAL_INTERVAL,
        )
        state = {
            "user": id_of(request.user),
            "key": public_key(),
            "token": get_token(request),
            "registered": SESSION_KEY in request.session,
            "renew": not registered.exists() or needs_binding(request),
        }
        return JsonResponse(state, headers={"Cache-Control": "no-store"})
    try:
        subscription = json.loads(request.body)
        endpoint = str(subscription["endpoint"])
        if request.method == "DELETE":
            unregister(request.user, endpoint)
            request.session.pop(SESSION_KEY, None)
        else:
            with atomic_for(Device):
                register_browser(request.user, subscription)
                bind(request, address_digest(endpoint))
    except (ValueError, TypeError, KeyError, RecursionError) as error:
        return HttpResponse(f"{type(error).__name__}: {error}", status=400, content_type="text/plain")
    return HttpResponse(status=204)


@login_not_required
@require_safe
@conditional_page
def script(request: HttpRequest, file: str) -> HttpResponse:
    """Serves a script from the directory ``browser``, with the site's URL prefix filled in."""
    content = (Path(__file__).parent / "browser" / file).read_text("utf-8")
    content = content.replace('const SITE = "/"', f"const SITE = {json.dumps(get_script_prefix())}")
    return HttpResponse(content, content_type="text/javascript", headers={"Cache-Control": "no-cache"})
