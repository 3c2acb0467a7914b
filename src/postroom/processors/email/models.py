"""Mails that are too large for an event, and unsubscriptions from notifications."""

from django.db import models


class StoredMail(models.Model):
    """A mail that is too large for an event. Its content is cleared when it has been sent."""

    content = models.BinaryField()
    recipient = models.CharField(max_length=320, blank=True)  # lower case; empty if there are several
    created = models.DateTimeField(auto_now_add=True, db_index=True)

    class Meta:
        db_table = "email_stored"


class Unsubscribed(models.Model):
    """An address that has unsubscribed from one kind of notification."""

    address = models.CharField(max_length=320)  # lower case
    kind = models.CharField(max_length=50)

    class Meta:
        db_table = "email_unsubscribed"
        constraints = (models.UniqueConstraint(fields=("address", "kind"), name="email_unsubscribed_once"),)
