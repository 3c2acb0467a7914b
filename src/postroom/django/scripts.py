"""Serves Postroom's scripts from the site itself if its static files are on another host.

The scripts are modules. Browsers refuse a module from another origin that sends no CORS headers, as S3 by default."""

from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from django.http import HttpRequest, HttpResponse, HttpResponseNotFound
from django.templatetags.static import static
from django.urls import get_script_prefix
from django.views.decorators.http import require_safe

PATH: Final = "/postroom-scripts/"
"""The middleware ``live.live_events`` serves the scripts below this path. The dashboard has a URL of its own."""
FOLDER: Final = Path(__file__).parent / "static" / "postroom"


def address(name: str) -> str:
    """Returns the URL from which a page loads this script. The project must have the middleware."""
    own_url = get_script_prefix().rstrip("/") + PATH + name
    return on_this_site(static(f"postroom/{name}"), own_url)


def on_this_site(static_url: str, own_url: str) -> str:
    """Returns a script's ``static_url``, or ``own_url`` if the first names a host."""
    return own_url if urlsplit(static_url).netloc else static_url


@require_safe
def serve(request: HttpRequest, name: str) -> HttpResponse:
    """Returns the script of this name. Anybody may read it, as anybody may read the static files."""
    file = next((script for script in FOLDER.glob("*.js") if script.name == name), None)
    if file is None:
        return HttpResponseNotFound()
    headers = {"Content-Type": "text/javascript; charset=utf-8", "Cache-Control": "max-age=300"}
    return HttpResponse(file.read_bytes(), headers=headers)
