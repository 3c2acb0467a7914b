from django.db import models


class Committed(models.Model):
    """Written in the transaction that publishes the event."""

    event = models.CharField(max_length=64, primary_key=True)


class Effect(models.Model):
    """Written by each run that succeeds."""

    run = models.CharField(max_length=64, primary_key=True)
    event = models.CharField(max_length=64)
