"""The application of the consumers. It has the settings and the tasks that Celery's fixtures give to its worker."""

from celery.contrib.testing.app import TestApp

from .settings import SETTINGS

app = TestApp(config=SETTINGS, enable_logging=True, set_as_current=True)
app.set_default()
app.register_task(app.loader.import_task_module("t.integration.tasks").ClassBasedAutoRetryTask)
