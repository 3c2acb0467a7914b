"""The URLs for browsers. Include them with ``path("push/", include("postroom.processors.push.urls"))``."""

from django.urls import path

from . import views

app_name = "push"
urlpatterns = [
    path("", views.browser, name="browser"),
    path("push.js", views.script, {"file": "push.js"}, name="script"),
    path("worker.js", views.script, {"file": "worker.js"}, name="worker"),
]
