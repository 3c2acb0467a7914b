"""The tables of the activity app. Times are seconds since the epoch, and users are their ids as text."""

from django.db import models


class UserActivity(models.Model):
    """The number of a user's views of a page with one type of client, and the time of the last one."""

    user = models.CharField(max_length=64)
    page = models.CharField(max_length=200)
    client = models.CharField(max_length=50)
    count = models.BigIntegerField()
    last_visit = models.FloatField()

    class Meta:
        db_table = "user_activity"
        constraints = (models.UniqueConstraint(fields=("user", "page", "client"), name="user_activity_once"),)


class UserActivityInterval(models.Model):
    """A time span in which a user was active, with no pause longer than 15 minutes."""

    user = models.CharField(max_length=64)
    start = models.FloatField()
    end = models.FloatField()

    class Meta:
        db_table = "user_activity_interval"
        indexes = (models.Index(fields=("user", "end"), name="user_activity_interval_end"),)


class Person(models.Model):
    """The time at which a user was last seen. Workers lock this row while they change the user's other rows."""

    user = models.CharField(max_length=64, primary_key=True)
    last_seen = models.FloatField(db_index=True)  # 0 if not seen since ``forgotten``
    forgotten = models.FloatField(default=0)  # when forget() was called; earlier views that arrive late are ignored

    class Meta:
        db_table = "activity_person"


class Period(models.TextChoices):
    DAY = "day"
    WEEK = "week"
    MONTH = "month"


class ActiveUser(models.Model):
    """A record that a user was active in the day, week or month that starts on a date. The report counts these rows,
    which is fast."""

    period = models.CharField(max_length=5, choices=Period)
    start = models.DateField()
    user = models.CharField(max_length=64)

    class Meta:
        db_table = "activity_active_user"
        constraints = (models.UniqueConstraint(fields=("period", "start", "user"), name="activity_active_user_once"),)
        indexes = (models.Index(fields=("user",), name="activity_active_user_user"),)


class PageDay(models.Model):
    """The number of views of a page on one day, including anonymous ones."""

    day = models.DateField()
    page = models.CharField(max_length=200)
    views = models.BigIntegerField()

    class Meta:
        db_table = "activity_page_day"
        constraints = (models.UniqueConstraint(fields=("day", "page"), name="activity_page_day_once"),)
