"""The dashboard, and the admin for its login page."""

from django.contrib import admin
from django.urls import include, path

urlpatterns = [path("admin/", admin.site.urls), path("queues/", include("postroom.django.dashboard.urls"))]
