"""The application that ``celery -A`` starts, as Celery's guide for Django has it."""

from celery import Celery

app = Celery("orders")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
