"""The tables: the outbox, the inbox, the results of steps, and the relays that run.

``postroom.outbox`` and ``inbox`` read and write them with SQL. The models are for migrations and routers.
"""

from django.db import models

from .fields import ExactText


class Outbox(models.Model):
    """An event that will be published after the commit of its transaction, in the order of ``id``."""

    id = models.BigAutoField(primary_key=True)
    queue = models.CharField(max_length=100)
    published = models.FloatField()  # seconds since the epoch
    meta = models.BinaryField()  # JSON: the event's id, its headers, when it is due
    body = models.BinaryField()

    class Meta:
        db_table = "postroom_outbox"
        indexes = (models.Index(fields=("queue", "id"), name="postroom_outbox_queue"),)


class Inbox(models.Model):
    """An event that a handler with ``once=True`` has finished in this database.

    While a handler runs there is one more row, whose ``event_id`` is the run. See ``inbox``."""

    pk = models.CompositePrimaryKey("queue", "event_id")
    queue = models.CharField(max_length=100)
    event_id = models.CharField(max_length=128)
    at = models.FloatField()  # seconds since the epoch
    run = models.CharField(max_length=32, db_default="")  # the run that recorded it

    class Meta:
        db_table = "postroom_inbox"
        indexes = (models.Index(fields=("at",), name="postroom_inbox_at"),)


class Result(models.Model):
    """The stored state of a flow or of one of its steps. ``postroom.extensions.results`` describes the columns."""

    pk = models.CompositePrimaryKey("queue", "event", "step", "item")
    queue = ExactText(max_length=100)
    event = ExactText(max_length=128)
    step = ExactText(max_length=255)
    item = models.BigIntegerField()
    state = models.IntegerField()
    source = models.TextField()
    body = models.BinaryField()
    at = models.FloatField()  # seconds since the epoch
    expires = models.FloatField(null=True)

    class Meta:
        db_table = "postroom_results"
        indexes = (
            models.Index(fields=("expires",), name="postroom_results_expiring"),
            models.Index(fields=("queue", "state", "at"), name="postroom_results_flows"),
        )


class Relay(models.Model):
    """A relay that runs, or ran recently."""

    name = models.CharField(primary_key=True, max_length=128)
    seen = models.FloatField()  # seconds since the epoch

    class Meta:
        db_table = "postroom_relay"
