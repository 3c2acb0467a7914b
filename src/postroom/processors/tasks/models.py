from django.db import models


class StoredResult(models.Model):
    """A task that was enqueued, and what became of it."""

    id = models.CharField(max_length=128, primary_key=True)  # that of its event
    backend = models.CharField(max_length=100)
    queue_name = models.CharField(max_length=100)
    task = models.TextField()  # the function's module and name
    priority = models.SmallIntegerField()
    run_after = models.DateTimeField(null=True)
    status = models.CharField(max_length=16)
    enqueued_at = models.DateTimeField(null=True)
    started_at = models.DateTimeField(null=True)
    last_attempted_at = models.DateTimeField(null=True)
    finished_at = models.DateTimeField(null=True)
    # The rest as JSON. Not a JSONField, because PostgreSQL refuses some texts there that a traceback can contain.
    data = models.TextField()
    expires_at = models.DateTimeField(db_index=True)

    class Meta:
        db_table = "postroom_task_result"
