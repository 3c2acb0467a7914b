from django.db import models


class StoredResult(models.Model):
    """The status and the result of an enqueued task."""

    id = models.CharField(max_length=128, primary_key=True)  # the id of the task's event
    backend = models.CharField(max_length=100)
    queue_name = models.CharField(max_length=100)
    task = models.TextField()  # the dotted path of the function
    priority = models.SmallIntegerField()
    run_after = models.DateTimeField(null=True)
    status = models.CharField(max_length=16)
    enqueued_at = models.DateTimeField(null=True)
    started_at = models.DateTimeField(null=True)
    last_attempted_at = models.DateTimeField(null=True)
    finished_at = models.DateTimeField(null=True)
    # The arguments, errors, worker ids and return value, as JSON. Not a JSONField, because PostgreSQL's jsonb rejects
    # some characters that a traceback can contain.
    data = models.TextField()
    expires_at = models.DateTimeField(db_index=True)

    class Meta:
        db_table = "postroom_task_result"
