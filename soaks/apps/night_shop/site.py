"""The shop's site, which has only the dashboard. Every visitor is its administrator."""

from collections.abc import Callable

from django.contrib.auth.models import User
from django.http import HttpRequest, HttpResponse
from django.urls import include, path

urlpatterns = [path("queues/", include("postroom.django.dashboard.urls"))]


def signed_in(get_response: Callable[[HttpRequest], HttpResponse]) -> Callable[[HttpRequest], HttpResponse]:
    def answer(request: HttpRequest) -> HttpResponse:
        request.user = User(username="operator", is_staff=True, is_superuser=True)
        return get_response(request)

    return answer


def audiences(request: HttpRequest) -> list[str]:
    return ["staff"]
