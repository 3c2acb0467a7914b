"""What the pages show. Times are seconds since the epoch."""

from django.conf import settings
from django.db import models
from django.urls import reverse


class ErrorKind(models.Model):
    """Errors that are the same, as ``kinds.kind_of`` decides."""

    kind = models.CharField(max_length=32, primary_key=True)
    title = models.CharField(max_length=200)
    message = models.CharField(max_length=500)
    place = models.CharField(max_length=300)
    count = models.BigIntegerField(default=0)
    first_seen = models.FloatField()
    last_seen = models.FloatField(db_index=True)
    resolved = models.FloatField(null=True)  # when somebody said so
    news = models.CharField(max_length=8, default="")  # what people do not know yet: "new" or "returned"
    told = models.BigIntegerField(default=0)  # the count that people know
    releases = models.JSONField(default=dict)  # the latest ones: release → [count, last seen]
    public = models.BooleanField(default=False)  # it came with the public key, so a stranger can have invented it

    class Meta:
        db_table = "error_kind"

    def __str__(self) -> str:
        """Its title and the first line of its message, as one line."""
        message = self.message.strip().partition("\n")[0][:150]
        return ": ".join(filter(None, (" ".join(text.split()) for text in (self.title, message))))

    def get_absolute_url(self) -> str:
        return reverse("errors:error", args=[self.kind])

    @property
    def link(self) -> str:
        """Its page, for mails and chats. Empty if the setting ERRORS_URL is missing."""
        page = getattr(settings, "ERRORS_URL", "")
        return f"{page.rstrip('/')}/{self.kind}/" if page else ""


class ErrorSample(models.Model):
    """One of the latest reports of this kind, as JSON."""

    kind = models.ForeignKey(ErrorKind, models.CASCADE, related_name="+")
    at = models.FloatField(db_index=True)
    user = models.CharField(max_length=64, db_index=True)
    report = models.TextField()

    class Meta:
        db_table = "error_sample"


class SourceMap(models.Model):
    """The source map of a built script: a packed ``source_maps.Script``."""

    debug_id = models.CharField(max_length=36, primary_key=True)
    content = models.BinaryField()
    stored = models.FloatField()

    class Meta:
        db_table = "error_source_map"


class ErrorMail(models.Model):
    """When the next mail goes out, or when the last one did."""

    about = models.CharField(max_length=8, primary_key=True)  # as in queues.News
    planned = models.FloatField()

    class Meta:
        db_table = "error_mail"
