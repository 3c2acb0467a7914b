"""The URLs of the slow queries app: ``path("slow-queries/", include("postroom.processors.slow_queries.urls"))``."""

from django.urls import path

from . import views

app_name = "slow_queries"
urlpatterns = [
    path("", views.overview, name="overview"),
    path("<slug:kind>/", views.query, name="query"),
]
