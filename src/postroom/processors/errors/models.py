"""The tables of the errors app. Times are seconds since the epoch."""

from django.conf import settings
from django.db import models
from django.urls import reverse


class ErrorKind(models.Model):
    """A group of errors for which ``kinds.kind_of`` returns the same hash, with their count and status."""

    kind = models.CharField(max_length=32, primary_key=True)
    title = models.CharField(max_length=200)
    message = models.CharField(max_length=500)
    place = models.CharField(max_length=300)
    count = models.BigIntegerField(default=0)
    first_seen = models.FloatField()
    last_seen = models.FloatField(db_index=True)
    resolved = models.FloatField(null=True)  # when it was marked as resolved
    news = models.CharField(max_length=8, default="")  # the pending notification: "new", "returned" or ""
    told = models.BigIntegerField(default=0)  # the count at the last notification
    releases = models.JSONField(default=dict)  # the latest ones: release → [count, last seen]
    public = models.BooleanField(default=False)  # sent with the public key, so it may be forged

    class Meta:
        db_table = "error_kind"

    def __str__(self) -> str:
        """Returns the title and the first line of the message, as one line."""
        message = self.message.strip().partition("\n")[0][:150]
        return ": ".join(filter(None, (" ".join(text.split()) for text in (self.title, message))))

    def get_absolute_url(self) -> str:
        return reverse("errors:error", args=[self.kind])

    @property
    def link(self) -> str:
        """The absolute URL of this error's page, for mails and chats, or "" if ERRORS_URL is not set."""
        page = getattr(settings, "ERRORS_URL", "")
        return f"{page.rstrip('/')}/{self.kind}/" if page else ""


class ErrorSample(models.Model):
    """One of the latest reports of an error kind, stored as JSON."""

    kind = models.ForeignKey(ErrorKind, models.CASCADE, related_name="+")
    at = models.FloatField(db_index=True)
    user = models.CharField(max_length=64, db_index=True)
    report = models.TextField()

    class Meta:
        db_table = "error_sample"


class SourceMap(models.Model):
    """The source map of a built script, stored as a compressed ``source_maps.Script``."""

    debug_id = models.CharField(max_length=36, primary_key=True)
    content = models.BinaryField()
    stored = models.FloatField()

    class Meta:
        db_table = "error_source_map"


class ErrorMail(models.Model):
    """The time for which the latest notification mail of a category was scheduled. It may be in the past."""

    about = models.CharField(max_length=8, primary_key=True)  # the category: see queues.About
    planned = models.FloatField()

    class Meta:
        db_table = "error_mail"
