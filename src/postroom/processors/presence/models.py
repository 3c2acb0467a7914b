"""The users connected to each live server, and the users who hide their online status."""

from django.db import models


class Connected(models.Model):
    """A user with at least one browser connected to a live server. The server refreshes the row regularly, so a stale
    row means that the server was killed."""

    server = models.CharField(max_length=100)
    user = models.CharField(max_length=64)
    seen = models.FloatField(db_index=True)  # time of the last report, in seconds since the epoch

    class Meta:
        db_table = "presence_connected"
        constraints = (models.UniqueConstraint(fields=("user", "server"), name="presence_once_a_server"),)


class Hidden(models.Model):
    """A user who has chosen to appear offline."""

    user = models.CharField(max_length=64, primary_key=True)

    class Meta:
        db_table = "presence_hidden"
