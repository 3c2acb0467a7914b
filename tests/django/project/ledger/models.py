"""The model that records bookings."""

from django.db import models


class Entry(models.Model):
    """One booking; nothing keeps it from being there twice."""

    number = models.IntegerField()
    note = models.CharField(max_length=200, default="")
