"""Devices, withdrawn notifications and opt-outs. Users are stored as their ids, and times as seconds since the
epoch."""

from django.db import models


class Kind(models.TextChoices):
    """The push service through which a device is reached."""

    BROWSER = "browser"
    APNS = "apns"
    APNS_SANDBOX = "apns-sandbox"
    FCM = "fcm"


class Device(models.Model):
    """An app on a phone, or a browser. Whoever knows ``address`` can try to send to it, so it is a secret."""

    user = models.CharField(max_length=64, db_index=True)
    kind = models.CharField(max_length=12, choices=Kind)
    address = models.TextField()  # APNs: the device token. FCM: the installation id or token. Browsers: the endpoint
    digest = models.CharField(max_length=64, unique=True)  # SHA-256 of the address, which is too long to index
    public_key = models.CharField(max_length=100, blank=True)  # this and the next two: browsers only
    auth = models.CharField(max_length=50, blank=True)
    server_key = models.CharField(max_length=100, blank=True)  # the VAPID public key that it subscribed with
    session = models.CharField(max_length=64, blank=True)  # see ``devices.auth_hash``
    registered = models.FloatField(db_index=True)  # time of the last registration

    class Meta:
        db_table = "push_device"


class Login(models.Model):
    """The login in which a browser was registered. It has no foreign key, and may outlive its device."""

    digest = models.CharField(max_length=64, primary_key=True)  # that of the Device
    user = models.CharField(max_length=64, db_index=True)
    session = models.CharField(max_length=128, blank=True, db_index=True)  # a secret: see ``logins._reference``
    expires = models.FloatField()

    class Meta:
        db_table = "push_login"


class InFlight(models.Model):
    """A notification with a tag that a worker is sending to a device right now."""

    batch = models.UUIDField(db_index=True)
    device = models.BigIntegerField()
    identity = models.CharField(max_length=32)
    sent = models.FloatField()
    expires = models.FloatField()

    class Meta:
        db_table = "push_in_flight"


class Withdrawn(models.Model):
    """A notification that was withdrawn or replaced at the time ``at``. Older copies in the queue are not sent."""

    user = models.CharField(max_length=64, db_index=True)
    identity = models.CharField(max_length=32, db_index=True)
    at = models.FloatField(db_index=True)

    class Meta:
        db_table = "push_withdrawn"


class SwitchedOff(models.Model):
    """A user who has disabled notifications on all devices."""

    user = models.CharField(max_length=64, primary_key=True)

    class Meta:
        db_table = "push_switched_off"
