"""The page that an unsubscribe link opens."""

from django.contrib.auth.decorators import login_not_required
from django.core.signing import BadSignature
from django.http import HttpRequest, HttpResponse
from django.shortcuts import render
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_http_methods

from postroom.django.toolkit import in_schema, schemas_of, selected_schema

from .models import Unsubscribed
from .notifications import read_token, schema_of_token, subscribe, unsubscribe


@csrf_exempt  # mail clients send the POST too; the signed token authorizes it
@login_not_required
@require_http_methods(["GET", "POST"])
def unsubscribe_page(request: HttpRequest) -> HttpResponse:
    """Unsubscribes the token's address on POST, or subscribes it again if the form says so. GET only asks for
    confirmation, because mail scanners open every link. Mail clients send the POST directly."""
    token = request.GET.get("token", "")
    try:
        address, kind = read_token(token)
    except BadSignature:
        return _refuse(request)
    schema = schema_of_token(token)
    if schema is not None and schema not in schemas_of(Unsubscribed._meta.app_label):
        return _refuse(request)
    state = "asked"
    if request.method == "POST":
        with in_schema(schema or selected_schema()):
            if "subscribe" in request.POST:
                subscribe(address, kind)
                state = "subscribed"
            else:
                unsubscribe(address, kind)
                state = "unsubscribed"
    context = {"damaged": False, "address": address, "kind": kind, "state": state}
    page = render(request, "postroom/unsubscribe.html", context)
    page["Referrer-Policy"] = "no-referrer"  # the URL contains the token
    return page


def _refuse(request: HttpRequest) -> HttpResponse:
    return render(request, "postroom/unsubscribe.html", {"damaged": True, "kind": ""}, status=400)
