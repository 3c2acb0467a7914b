"""The URLs of the activity report: ``path("activity/", include("postroom.processors.activity.urls"))``."""

from django.urls import path

from . import views

app_name = "activity"
urlpatterns = [
    path("", views.report, name="report"),
    path("people/<path:user>/", views.person, name="person"),
    path("<slug:table>.csv", views.export, name="export"),
]
