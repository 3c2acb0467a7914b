"""The table of the slow queries app. Times are seconds since the epoch."""

from django.db import models
from django.urls import reverse


class SlowQuery(models.Model):
    """The statistics of a group of slow or repeated queries that differ only in their values.

    For a repeated query, ``times`` is more than 1, and all repetitions in one request count as one occurrence."""

    kind = models.CharField(max_length=32, primary_key=True)
    sql = models.TextField()
    count = models.BigIntegerField(default=0)
    seconds = models.FloatField(default=0)  # the total of all occurrences
    durations = models.JSONField(default=dict)  # a histogram: see ``durations.py``
    last_seen = models.FloatField(default=0, db_index=True)

    # The slowest occurrence
    slowest = models.FloatField(default=0)
    times = models.BigIntegerField(default=0)
    at = models.FloatField(default=0)
    page = models.CharField(max_length=200)
    user = models.CharField(max_length=64, db_index=True)
    line = models.CharField(max_length=300)

    class Meta:
        db_table = "slow_query"

    def get_absolute_url(self) -> str:
        return reverse("slow_queries:query", args=[self.kind])
