"""What the pages show. Times are seconds since the epoch."""

from django.db import models
from django.urls import reverse


class SlowQuery(models.Model):
    """Slow queries that differ only in their values, or one that requests repeat. Then ``times`` is more than 1, and
    all that a request has repeated counts as one."""

    kind = models.CharField(max_length=32, primary_key=True)
    sql = models.TextField()
    count = models.BigIntegerField(default=0)
    seconds = models.FloatField(default=0)  # of all together
    durations = models.JSONField(default=dict)  # how many took so long: see ``durations.py``
    last_seen = models.FloatField(default=0, db_index=True)

    # The slowest one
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
