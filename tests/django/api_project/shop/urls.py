from django.urls import include, path

urlpatterns = [path("queues/", include("postroom.django.dashboard.urls"))]
