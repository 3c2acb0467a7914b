"""The URLs of the errors app: ``path("errors/", include("postroom.processors.errors.urls"))``.

The DSN is then ``https://KEY@example.com/errors/1``, with the setting ERRORS_KEY as the key."""

from django.urls import path

from . import endpoint, views

app_name = "errors"
urlpatterns = [
    path("", views.overview, name="overview"),
    path("api/<int:project>/envelope/", endpoint.collect, {"read": endpoint.read_envelope}, name="envelope"),
    path("api/<int:project>/store/", endpoint.collect, {"read": endpoint.read_store}, name="store"),
    path("<slug:kind>/", views.error, name="error"),
]
