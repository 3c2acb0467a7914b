"""A small page for a user who is logged in, with live events and without."""

from django.http import HttpRequest, HttpResponse
from django.template import Context, Template
from django.urls import path


def page(request: HttpRequest, template: Template) -> HttpResponse:
    return HttpResponse(template.render(Context({"request": request})))


def audiences(request: HttpRequest) -> list[str]:
    return ["everyone"]


urlpatterns = [
    path("plain", page, {"template": Template("Hello {{ request.user }}")}),
    path("live", page, {"template": Template("{% load postroom %}Hello {{ request.user }}{% live_events %}")}),
]
