"""The URL of the unsubscribe page: ``path("unsubscribe/", include("postroom.processors.email.urls"))``."""

from django.urls import path

from .views import unsubscribe_page

urlpatterns = [path("", unsubscribe_page, name="unsubscribe")]
