"""The test project's URLs. The app ``guests`` is imported from the folder that also contains ``conf``."""

from importlib import import_module

from django.urls import path

views = import_module("guests.views")

urlpatterns = [path("invite/<email>", views.invite), path("ainvite/<email>", views.ainvite)]
