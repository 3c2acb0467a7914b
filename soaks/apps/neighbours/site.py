"""The web pages. Each answers with the seconds that its first query took, which include the wait for a connection."""

import time

from django.http import HttpRequest, HttpResponse
from django.urls import path

from testbed.apps.record import record

from .jobs import reset_password
from .models import Customer


def account(request: HttpRequest) -> HttpResponse:
    began = time.monotonic()
    Customer.objects.get()
    seconds = str(time.monotonic() - began)
    # Django's server keeps a visitor's connection open only if the answer has a length.
    return HttpResponse(seconds, headers={"Content-Length": len(seconds)})


def forgot_password(request: HttpRequest) -> HttpResponse:
    response = account(request)
    asked = time.monotonic()
    reset_password.with_options(urgent=True).enqueue(asked)
    record(str(asked), "urgent-asked")
    return response


urlpatterns = [path("account", account), path("forgot-password", forgot_password)]
