"""The processors' settings take a timedelta in place of their days or seconds."""

from datetime import timedelta
from importlib import import_module

import pytest


@pytest.mark.parametrize(
    ("processor", "name", "two_days"),
    [
        ("activity", "ACTIVITY_KEPT", 2),
        ("errors", "ERRORS_KEPT", 2),
        ("inbound_mail", "INBOUND_MAIL_BOUNCES_KEPT", 2),
        ("email", "EMAIL_QUEUE_KEEP", 172_800),
        ("push", "PUSH_KEEP_DEVICES", 172_800),
    ],
)
def test_a_timedelta_expires_the_same_rows_as_a_number(settings, processor, name, two_days):
    def cutoff(retention):
        setattr(settings, name, retention)
        rows = next(import_module(f"postroom.processors.{processor}.keep").expired())
        moment = rows.query.where.children[0].rhs
        return moment if isinstance(moment, float) else moment.timestamp()

    assert cutoff(timedelta(days=2)) == pytest.approx(cutoff(two_days), abs=600)
    assert cutoff(timedelta(days=3)) == pytest.approx(cutoff(two_days) - 86_400, abs=600)
