"""The addresses to which mail has bounced."""

from django.db import models


class Bounced(models.Model):
    """A user's address that does not exist, according to a bounce report."""

    address = models.EmailField(primary_key=True)  # lower case
    reason = models.CharField(max_length=300)
    at = models.DateTimeField(db_index=True)

    class Meta:
        db_table = "inbound_mail_bounced"
