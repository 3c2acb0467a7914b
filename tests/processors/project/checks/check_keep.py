"""``delete_old`` deletes what has expired, and nothing else."""

from datetime import timedelta

import pytest
from django.utils import timezone

from postroom.processors.activity import keep as activity
from postroom.processors.activity.models import PageDay
from postroom.processors.email import keep as email
from postroom.processors.email.models import StoredMail
from postroom.processors.inbound_mail import keep as inbound_mail
from postroom.processors.inbound_mail.models import Bounced

pytestmark = pytest.mark.django_db


def days_ago(days):
    return timezone.now() - timedelta(days=days)


def test_large_mails_are_deleted_after_30_days():
    for days in (29, 31):
        mail = StoredMail.objects.create(content=b"", recipient=f"{days}@example.com")
        StoredMail.objects.filter(pk=mail.pk).update(created=days_ago(days))
    email.delete_old()
    assert StoredMail.objects.get().recipient == "29@example.com"


def test_bounces_are_deleted_after_90_days():
    for days in (89, 91):
        Bounced.objects.create(address=f"{days}@example.com", at=days_ago(days))
    inbound_mail.delete_old()
    assert Bounced.objects.get().address == "89@example.com"


def test_activity_is_deleted_after_400_days():
    for days in (398, 402):
        PageDay.objects.create(day=days_ago(days).date(), page=f"/{days}/", views=1)
    activity.delete_old()
    assert PageDay.objects.get().page == "/398/"
